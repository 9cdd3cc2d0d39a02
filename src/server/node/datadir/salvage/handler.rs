//! Answers the requests of `ctl salvage` in a running node, without its core.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::{done_reply, refusal};
use packmaster_core::node::io::Input;
use packmaster_core::storage::checked::CheckedDisk;
use packmaster_proto::admin::{AdminReply, AdminRequest, Salvage, SalvageDecision};

use super::{examine_damage, rescue_and_id_of, store_decision};
use crate::runtime::reactor::InputSender;
use crate::system::lock;

/// An answer lists at most this many objects, so that it fits into a message.
const REPORTED_OBJECTS_MAX: usize = 100_000;
/// The results of this many examinations are kept, for administrators who ask at the same time.
const CACHED_RESULTS_MAX: usize = 4;
/// The node stops this long after a decision, so that its reply can be sent first.
const STOP_DELAY_AFTER_DECISION: Duration = Duration::from_millis(200);

/// The state of salvages in one core's lifetime.
pub(in crate::node) struct SalvageHandler {
    disk: Arc<CheckedDisk>,
    disk_uuid: [u8; 16],
    to_core: InputSender,
    /// Each examination's number from ctl and its reply, newest last. Only the newest may be running, without a reply.
    examinations: Mutex<VecDeque<(u64, Option<AdminReply>)>>,
    has_stored_decision: AtomicBool,
}

impl SalvageHandler {
    pub fn new(disk: Arc<CheckedDisk>, disk_uuid: [u8; 16], to_core: InputSender) -> Arc<Self> {
        let examinations = Mutex::default();
        let has_stored_decision = AtomicBool::new(false);
        Arc::new(SalvageHandler { disk, disk_uuid, to_core, examinations, has_stored_decision })
    }

    /// Whether the node must start again when its core has ended.
    pub fn has_stored_decision(&self) -> bool {
        self.has_stored_decision.load(Ordering::SeqCst)
    }

    pub async fn answer(self: &Arc<Self>, request: &AdminRequest, salvage: &Salvage) -> AdminReply {
        let reply = match &salvage.decision {
            Some(decision) => self.decide(decision.clone(), &request.asked_by).await,
            None if salvage.examination == 0 => done_reply(0, String::new(), Vec::new()),
            None => self.start_or_poll_examination(salvage.examination),
        };
        AdminReply { id: request.id, data: self.disk_uuid.to_vec().into(), ..reply }
    }

    /// Starts the examination, unless another one is running. The reply has no JSON until the examination has ended.
    fn start_or_poll_examination(self: &Arc<Self>, number: u64) -> AdminReply {
        let mut all = lock(&self.examinations);
        if let Some((_, Some(reply))) = all.iter().find(|(other, _)| *other == number) {
            return reply.clone();
        }
        if all.back().is_none_or(|(_, reply)| reply.is_some()) {
            if all.len() == CACHED_RESULTS_MAX {
                all.pop_front();
            }
            all.push_back((number, None));
            let handler = self.clone();
            tokio::task::spawn_blocking(move || {
                let reply = handler.examine_data_file();
                if let Some((_, result)) = lock(&handler.examinations).back_mut() {
                    *result = Some(reply);
                }
            });
        }
        done_reply(0, String::new(), Vec::new())
    }

    fn examine_data_file(&self) -> AdminReply {
        // The checksums in memory predate the damage. If saving them fails, as on a full disk, less can be verified.
        let _ = self.disk.save_tables(true);
        match examine_damage(&*self.disk, REPORTED_OBJECTS_MAX) {
            Ok(finding) => {
                done_reply(0, String::new(), serde_json::to_vec(&finding).expect("plain data"))
            }
            Err(error) => refusal(0, format!("cannot read its data: {error}")),
        }
    }

    async fn decide(self: &Arc<Self>, mut decision: SalvageDecision, asked_by: &str) -> AdminReply {
        if rescue_and_id_of(&decision).is_none() {
            return refusal(0, "the decision has no id: use the ctl of the node's version");
        }
        if let Some(rescue) = &mut decision.rescue {
            rescue.asked_by = asked_by.to_owned();
            rescue.why = printable(&rescue.why);
        }
        let handler = self.clone();
        let store = move || {
            // The lock keeps two administrators from writing at once.
            let _one = lock(&handler.examinations);
            if handler.has_stored_decision() {
                let why = "another salvage is being carried out: see `packmaster status`";
                return Err(why.to_owned());
            }
            store_decision(&*handler.disk, &decision)
                .map_err(|error| format!("cannot store the decision: {error}"))?;
            handler.has_stored_decision.store(true, Ordering::SeqCst);
            let to_core = handler.to_core.clone();
            tokio::spawn(async move {
                tokio::time::sleep(STOP_DELAY_AFTER_DECISION).await;
                to_core.put(Input::Stop);
            });
            Ok(())
        };
        let stored = tokio::task::spawn_blocking(store).await;
        match stored.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(()) => done_reply(0, String::new(), Vec::new()),
            Err(why) => refusal(0, why),
        }
    }
}
