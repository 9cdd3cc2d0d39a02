//! Answers the requests of `ctl restore` that need no core: receives a file to restore from, and computes the `plan`.

pub mod commits;
pub mod plan;
mod recent;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use packmaster_core::admin::listings::top::class_of;
use packmaster_core::admin::{data_reply, done_reply, refusal};
use packmaster_core::delays::FREE_SPACE_EVERY_MS;
use packmaster_core::storage::Disk;
use packmaster_core::storage::disk_space::{FREE_BYTES_MIN, needed_for_extra_file};
use packmaster_core::storage::task::upload_name;
use packmaster_core::types::bytes_text;
use packmaster_proto::admin::{AdminReply, PlanRestore, RefusalCode, Upload};
use tokio::runtime::Handle;

use super::admin_gateway::AdminGateway;
use super::files::CoreClient;
use crate::bound_fs;
use crate::disk::private::create_file;
use crate::system::lock;

/// An upload waits this long for space. The node releases older files when it next measures its disk.
const SPACE_AWAITED: Duration = Duration::from_millis(3 * FREE_SPACE_EVERY_MS);
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The results of this many plans are kept, for administrators who ask at the same time.
const CACHED_PLANS_MAX: usize = 4;

/// Receives the uploads of `ctl restore`, and computes its plans.
pub(in crate::node) struct RestoreHandler {
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    /// Each plan's number from ctl and its reply, newest last. Only the newest may be running, without a reply yet.
    plans: Mutex<Vec<(u64, Option<AdminReply>)>>,
    /// How far the running plan has read whole files.
    permille: AtomicU32,
}

fn class_name_of(record: &[u8]) -> String {
    class_of(record).unwrap_or_else(|| "?".to_owned())
}

impl RestoreHandler {
    /// Creates the handler, and removes files that were uploaded to an earlier process.
    pub fn new(directory: &Path, disk: Arc<dyn Disk>) -> Arc<RestoreHandler> {
        let handler = RestoreHandler {
            directory: directory.to_owned(),
            disk,
            plans: Mutex::default(),
            permille: 0.into(),
        };
        handler.remove_uploaded_files();
        Arc::new(handler)
    }

    /// Starts computing the plan, unless another one is in progress. The reply has no JSON until the plan is done.
    pub fn start_or_poll_plan(
        self: &Arc<Self>,
        request: PlanRestore,
        gateway: &AdminGateway,
    ) -> AdminReply {
        let mut plans = lock(&self.plans);
        if let Some((_, Some(reply))) = plans.iter().find(|(number, _)| *number == request.plan) {
            return reply.clone();
        }
        if plans.last().is_none_or(|(_, reply)| reply.is_some()) {
            if plans.len() == CACHED_PLANS_MAX {
                plans.remove(0);
            }
            plans.push((request.plan, None));
            self.permille.store(0, Ordering::Relaxed);
            let handler = self.clone();
            let disk = self.disk.clone();
            let core = CoreClient { gateway: gateway.clone(), runtime: Handle::current(), disk };
            tokio::task::spawn_blocking(move || {
                let show = |permille| handler.permille.store(permille as u32, Ordering::Relaxed);
                let reply = match plan::compute_restore_preview(request, &core, &show) {
                    Ok(plan) => data_reply(0, &plan),
                    Err(why) if why.is::<plan::StateTooOld>() => AdminReply {
                        refusal_code: RefusalCode::StateTooOld.into(),
                        ..refusal(0, why.to_string())
                    },
                    Err(why) => refusal(0, why.to_string()),
                };
                lock(&handler.plans).last_mut().expect("it was pushed").1 = Some(reply);
            });
        }
        let permille = Some(self.permille.load(Ordering::Relaxed)).filter(|permille| *permille > 0);
        AdminReply { permille, ..done_reply(0, String::new(), Vec::new()) }
    }

    pub async fn receive_upload_part(self: &Arc<Self>, upload: Upload) -> AdminReply {
        let handler = self.clone();
        let written =
            tokio::task::spawn_blocking(move || handler.append_upload_part(&upload)).await;
        match written.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(()) => done_reply(0, String::new(), Vec::new()),
            Err(error) => {
                refusal(0, format!("cannot keep the file in {}: {error}", self.directory.display()))
            }
        }
    }

    /// Appends a part of an upload; empty data removes the file. Nothing is synced: the next process removes it anyway.
    fn append_upload_part(&self, upload: &Upload) -> io::Result<()> {
        let directory = bound_fs::path_for_change(&self.directory)?;
        let path = directory.join(upload_name(upload.id));
        if upload.data.is_empty() {
            return fs::remove_file(path);
        }
        if upload.offset == 0 {
            self.remove_uploaded_files();
        }
        self.await_space_for(upload)?;
        let mut file = if upload.offset == 0 {
            create_file(&path)?
        } else {
            fs::OpenOptions::new().append(true).open(&path)?
        };
        if file.metadata()?.len() != upload.offset {
            return Err(io::Error::other("a part of the upload is missing"));
        }
        file.write_all(&upload.data)
    }

    fn await_space_for(&self, upload: &Upload) -> io::Result<()> {
        let needed = needed_for_extra_file(upload.data.len() as u64);
        let began = Instant::now();
        while self.disk.free_bytes().map_err(io::Error::other)? < needed {
            if began.elapsed() >= SPACE_AWAITED {
                let why = format!(
                    "the disk has room for only {} of it, since {} must stay free for commits. Free up space on that \
                     disk, and run the command again",
                    bytes_text(upload.offset),
                    bytes_text(FREE_BYTES_MIN)
                );
                return Err(io::Error::new(io::ErrorKind::StorageFull, why));
            }
            std::thread::sleep(SPACE_POLL_INTERVAL);
        }
        Ok(())
    }

    fn remove_uploaded_files(&self) {
        let is_upload = |name: &str| {
            let id = name.rsplit_once('-').and_then(|(_, id)| u64::from_str_radix(id, 16).ok());
            id.is_some_and(|id| upload_name(id) == name)
        };
        let Ok(directory) = bound_fs::path_for_change(&self.directory) else { return };
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(is_upload) {
                // The next upload tries again.
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}
