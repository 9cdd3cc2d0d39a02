//! Asks the nodes what a restore would change, and describes that to the user.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::replica::Provenance;
use packmaster_core::shelf::{Moment, Scan};
use packmaster_core::types::Chain;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::plan_restore::State;
use packmaster_proto::admin::{ADMIN_BYTES_MAX, ListFiles, PlanRestore, RefusalCode, Upload};
use packmaster_proto::control::{RestoreSource, TransactionEnd};
use packmaster_server::archive::{PieceSummary, TransactionRef, words};
use packmaster_server::false_times;
use packmaster_server::node::admin::restore::plan::RestorePreview;
use serde_json::{Value, json};

use super::discarded::DiscardedCommits;
use super::interrupt::InterruptGuard;
use super::warnings;
use crate::client::{Client, Failure, refused, require_success};
use crate::ctl::POLL_INTERVAL;
use crate::tools::shelf::past::check_scan_reached_moment;
use crate::tools::{error_text, open_read_only, progress_bar_callback};

const NODE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const UPLOAD_PART_BYTES_MIN: u64 = 16 << 10;

/// A restore that is planned but not yet requested, with what the user is shown about it.
pub(super) struct PreparedRestore {
    preview: RestorePreview,
    discarded: DiscardedCommits,
    pub target_description: String,
    /// The options that name this very state, also later.
    pub state_options: Vec<String>,
    upload_id: Option<u64>,
    /// The last transaction of the uploaded file. By it, a single node knows whether its missing commits are back.
    upload_end: Option<TransactionEnd>,
    /// The length of the file that has the state, unless the cluster's history was asked.
    pub file_bytes: Option<u64>,
    /// Whose database the source is, if it is known to be another one.
    foreign_cluster: Option<String>,
    is_present_file_damaged: bool,
    warnings: Vec<String>,
}

/// The voters that are in sync and accept this client, with their names. The master comes first if `master_first`, and
/// otherwise last, to spare it the load.
fn reachable_voters(client: &Client, master_first: bool) -> Result<Vec<(String, Client)>, Failure> {
    let status = client.status()?;
    let mut nodes =
        Vec::from_iter(status.nodes.iter().filter(|node| node.in_step && node.is_data_voter()));
    nodes.sort_by_key(|node| node.is(NodeRole::Master) != master_first);
    // A host's own socket needs no certificate, and a tunnel has another address than the member.
    let given = Vec::from_iter(client.nodes().iter().map(|address| client.only(address)));
    let reach = |node: &NodeStatus| {
        let mut ways = [client.only(&node.addresses.peer)].into_iter().chain(given.iter().cloned());
        let leads_there = |way: &Client| {
            let status = way.within(NODE_PROBE_TIMEOUT).status();
            status.is_ok_and(|status| status.answered_by == node.name)
        };
        let way = if given.len() == 1 && status.answered_by == node.name {
            client.clone()
        } else {
            ways.find(leads_there)?
        };
        Some((node.name.clone(), way))
    };
    let reached = Vec::from_iter(nodes.into_iter().filter_map(reach));
    if reached.is_empty() {
        return Err(refused(
            "no node that has data and is in sync can be reached from here: see `packmaster status`",
        ));
    }
    Ok(reached)
}

pub(in crate::ctl) struct NoPlan {
    failure: Failure,
    is_state_too_old: bool,
}

impl From<Failure> for NoPlan {
    fn from(failure: Failure) -> NoPlan {
        NoPlan { failure, is_state_too_old: false }
    }
}

impl From<NoPlan> for Failure {
    fn from(no_plan: NoPlan) -> Failure {
        no_plan.failure
    }
}

fn plan_of(state: State) -> PlanRestore {
    PlanRestore { state: Some(state), ..PlanRestore::default() }
}

fn request_preview(node: &Client, request: PlanRestore) -> Result<RestorePreview, NoPlan> {
    let request = PlanRestore { plan: fastrand::u64(1..), ..request };
    let mut pause = Duration::from_millis(1);
    let mut progress = None;
    loop {
        let reply = node.query_unchecked(Verb::PlanRestore(request))?;
        let is_state_too_old = reply.refusal_code() == RefusalCode::StateTooOld;
        let reply =
            require_success(reply).map_err(|failure| NoPlan { failure, is_state_too_old })?;
        if !reply.json.is_empty() {
            return serde_json::from_slice(&reply.json).map_err(|error| {
                refused(format!("the node's answer cannot be read: {error}")).into()
            });
        }
        if let Some(permille) = reply.permille {
            progress.get_or_insert_with(new_plan_bar).set_position(permille.into());
        }
        std::thread::sleep(pause);
        pause = (2 * pause).min(POLL_INTERVAL / 5);
    }
}

fn new_plan_bar() -> ProgressBar {
    let style = ProgressStyle::with_template("comparing all objects {wide_bar} {percent} %");
    let bar = ProgressBar::new(1000).with_style(style.expect("the template is valid"));
    bar.with_finish(ProgressFinish::AndClear)
}

/// The plan for a state of the cluster. Its size is measured only if a disk may be too small for it.
fn preview_of_own_state(client: &Client, state: State) -> Result<RestorePreview, NoPlan> {
    let plan = preview_from_any_voter(client, plan_of(state))?;
    if plan.is_size_bound && !warnings::disk_space_warnings(&plan, &client.status()?).is_empty() {
        return preview_from_any_voter(client, PlanRestore { needs_size: true, ..plan_of(state) });
    }
    Ok(plan)
}

/// The plan of the first node that has the state.
pub(in crate::ctl) fn preview_from_any_voter(
    client: &Client,
    request: PlanRestore,
) -> Result<RestorePreview, NoPlan> {
    let mut causes: Vec<(Vec<String>, String)> = Vec::new();
    let mut is_state_too_old = false;
    for (name, node) in reachable_voters(client, false)? {
        let why = match request_preview(&node, request) {
            Ok(plan) => return Ok(plan),
            Err(no_plan) => {
                is_state_too_old |= no_plan.is_state_too_old;
                no_plan.failure.to_string()
            }
        };
        match causes.iter_mut().find(|(_, other)| *other == why) {
            Some((names, _)) => names.push(name),
            None => causes.push((vec![name], why)),
        }
    }
    if let [(_, why)] = &causes[..] {
        return Err(NoPlan { failure: refused(why), is_state_too_old });
    }
    let causes = causes.iter().map(|(names, why)| format!("\n  {}: {why}", names.join(", ")));
    let failure = refused(format!("no node can answer this request:{}", String::from_iter(causes)));
    Err(NoPlan { failure, is_state_too_old })
}

impl PreparedRestore {
    pub fn from_cluster_history(client: &Client, state: State) -> Result<PreparedRestore, Failure> {
        let plan = match preview_of_own_state(client, state) {
            Err(NoPlan { failure, is_state_too_old: true }) => {
                let archive = client.status().ok().and_then(|status| status.backups.archive);
                let way = archive.map_or("FILE-OR-ARCHIVE".into(), |archive| quoted(&archive.url));
                let advice = format!("Older states are in backups and archives: add --from {way}");
                return Err(refused(format!("{failure}\n{advice}")));
            }
            preview => preview?,
        };
        let last = plan.target_state.as_ref().map(|state| state.last_tx);
        Ok(PreparedRestore::new(plan, last, last.map_or_default(words::point)))
    }

    fn new(preview: RestorePreview, last: Option<TransactionRef>, what: String) -> PreparedRestore {
        let commits = preview.discarded_commits.as_ref();
        PreparedRestore {
            discarded: commits
                .map_or(DiscardedCommits::Unknown, DiscardedCommits::since_known_state),
            preview,
            target_description: what,
            state_options: Vec::from_iter(last.map(|last| format!("--at-seq {}", last.seq))),
            upload_id: None,
            upload_end: None,
            file_bytes: None,
            foreign_cluster: None,
            is_present_file_damaged: false,
            warnings: Vec::new(),
        }
    }

    /// Prepares a restore from a file. `name` is the user's name for it, and `archive` the archive it came from.
    pub fn from_file(
        client: &Client,
        path: &Path,
        moment: Option<Moment>,
        name: &str,
        archive: Option<&PieceSummary>,
        interrupt: &InterruptGuard,
    ) -> Result<PreparedRestore, Failure> {
        let read = || -> anyhow::Result<_> {
            let file = open_read_only(path)?;
            false_times::check_times_trusted(&file, file.len()?, moment)?;
            let mut scan = Scan::of_unchanging_file(file.clone())?.at_moment(moment);
            let end = scan.finish(&mut |_| {})?;
            ensure!(end.torn.is_none(), "it ends inside a transaction, so it is incomplete");
            let reached = scan.reached().unwrap_or_default();
            moment.map(|moment| check_scan_reached_moment(moment, &reached)).transpose()?;
            Ok((file, reached))
        };
        let (file, reached) = read()
            .map_err(|error| refused(format!("cannot restore {name}: {}", error_text(&error))))?;
        let tip = if reached.foreign.is_none() { reached.sealed.map(|(_, tip)| tip) } else { None };
        let last = tip.map(|tip| TransactionRef { seq: tip.seq.0, time_us: reached.time_us });
        let what =
            last.map_or(name.to_owned(), |last| format!("{} from {name}", words::point(last)));
        let own = tip.and_then(|tip| preview_of_own_state(client, State::AtSeq(tip.seq.0)).ok());
        let own_state = own.as_ref().and_then(|plan| plan.target_state.as_ref());
        let is_in_cluster =
            own_state.zip(tip).is_some_and(|(state, tip)| state.chain == tip.chain.to_string());
        // Within one generation, a seq has only one chain. So a different chain there means a different history.
        let generation = reached.sealed.map(|(seal, _)| seal.generation.0);
        let has_other_chain = own_state.is_some_and(|state| Some(state.generation) == generation);
        let file_bytes = Some(reached.end);
        if is_in_cluster && let Some(plan) = own {
            return Ok(PreparedRestore { file_bytes, ..PreparedRestore::new(plan, last, what) });
        }
        let (_, node) = reachable_voters(client, true)?.swap_remove(0);
        let id = fastrand::u64(1..);
        interrupt.lock_pending_cleanup().uploaded_file = Some((node.clone(), id));
        upload_file(&node, id, path, reached.end, interrupt)?;
        let plan = request_preview(&node, plan_of(State::Upload(id)))?;
        let listed =
            node.look(Verb::ListFiles(ListFiles { allow_stale: true, ..ListFiles::default() }))?;
        let cluster = Provenance::from(listed.provenance.unwrap_or_default());
        let is_ahead =
            last.is_some_and(|last| last.seq > plan.present_seq && plan.damage.is_none());
        let is_foreign = has_other_chain || is_ahead || warnings::has_foreign_base(&file, &cluster);
        let owner = archive.and_then(|archive| warnings::other_cluster(archive, &cluster));
        let owner = owner.or(is_foreign
            .then(|| "another cluster, or of this one before a rescue or a loss".to_owned()));
        let mut restore = PreparedRestore::new(plan, last, what);
        if let Some(since_us) = owner.as_ref().map(|_| 0).or(last.map(|last| last.time_us)) {
            // The transactions of a damaged file cannot be counted.
            let commits = request_preview(&node, plan_of(State::CommitsSinceWallUs(since_us)));
            if let Some(commits) = commits.ok().and_then(|plan| plan.discarded_commits) {
                restore.discarded = DiscardedCommits::since_file(&commits, owner.is_some());
            }
        }
        restore.upload_end = tip.zip(generation).map(|(tip, generation)| TransactionEnd {
            generation,
            epoch: tip.epoch.0,
            seq: tip.seq.0,
            time_us: reached.time_us,
            offset: tip.offset,
        });
        Ok(PreparedRestore { upload_id: Some(id), file_bytes, foreign_cluster: owner, ..restore })
    }

    pub fn add_warnings(&mut self, status: &Status) {
        let owner = self.foreign_cluster.as_ref().map(|owner| {
            format!(
                "That state is from the database of {owner}. It would replace all of this database."
            )
        });
        let damage = warnings::present_file_damage(&self.preview, status);
        self.is_present_file_damaged = damage.is_some();
        let damage = damage.map(|why| {
            format!("The present file is damaged ({why}), so not all changes may be listed.")
        });
        let dangling = warnings::dangling_refs_warning(&self.preview);
        self.warnings
            .extend([owner, damage, dangling, self.discarded.warning()].into_iter().flatten());
        self.warnings.extend(warnings::disk_space_warnings(&self.preview, status));
    }

    /// Whether the restore would have no effect. A restore of the present state still replaces a damaged file.
    pub fn has_no_effect(&self) -> bool {
        self.preview.is_present_state && !self.is_present_file_damaged
    }

    /// Adds what to do if damage may be the reason why the restore has failed.
    pub fn add_damage_advice(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Refused(why) if self.is_present_file_damaged => refused(format!(
                "{why}\n\
                 If the damage prevents a restore, run `packmaster ctl salvage` first, or create a new cluster with \
                 `packmaster serve --restore ARCHIVE` or `packmaster serve --file BACKUP`."
            )),
            failure => failure,
        }
    }

    pub fn to_restore_source(&self) -> RestoreSource {
        let bytes =
            |hex: &str| Chain::from_hex(hex).map_or_default(|chain| chain.0.to_vec().into());
        let what = self.target_description.clone();
        let sent = RestoreSource {
            upload: self.upload_id.unwrap_or(0),
            what,
            file_bytes: self.file_bytes,
            upload_end: self.upload_end.map(Box::new),
            ..Default::default()
        };
        let Some(state) = &self.preview.target_state else { return sent };
        RestoreSource {
            generation: state.generation,
            base_hash: bytes(&state.base_hash),
            seq: state.last_tx.seq,
            chain: bytes(&state.chain),
            ..sent
        }
    }

    pub fn preview_text(&self) -> String {
        let mut text = format!(
            "The present state, seq {}, would be replaced by {}.\n",
            self.preview.present_seq, self.target_description
        );
        text += &self.discarded.sentence();
        let has_warning = self.foreign_cluster.is_some() || self.is_present_file_damaged;
        if self.upload_id.is_some() && !has_warning {
            text +=
                "\nNo node has that state: it is older than their files, or from another database.";
        }
        text += &self.class_changes_table();
        text.extend(self.warnings.iter().map(|warning| format!("\nwarning: {warning}")));
        text
    }

    fn class_changes_table(&self) -> String {
        if self.preview.changes_by_class.is_empty() {
            return if self.preview.damage.is_some() { "" } else { "\nNo object differs." }
                .to_owned();
        }
        let mut text = format!("\n{:>8} {:>8} {:>12}  CLASS", "CHANGED", "REMOVED", "BROUGHT BACK");
        for (class, changes) in &self.preview.changes_by_class {
            let [changed, removed, back] = [changes.changed, changes.removed, changes.brought_back];
            text += &format!("\n{changed:>8} {removed:>8} {back:>12}  {}", printable(class));
        }
        text
    }

    pub fn preview_json(&self) -> Value {
        let state = self.preview.target_state.as_ref();
        let (first, last) = self.discarded.first_and_last().unzip();
        let time =
            |point: Option<TransactionRef>| point.and_then(|point| exact_rfc3339(point.time_us));
        json!({
            "outcome": "done",
            "seq": state.map(|state| state.last_tx.seq),
            "time": time(state.map(|state| state.last_tx)),
            "present_seq": self.preview.present_seq,
            "commits_given_up": self.discarded.count(),
            "commits_given_up_is": self.discarded.accuracy(),
            "given_up_from": time(first),
            "given_up_to": time(last),
            "classes": self.preview.changes_by_class,
            "changes_nothing": self.has_no_effect(),
            "warnings": self.warnings,
        })
    }
}

/// Only the answer to a part shows progress. So a part must need much less than the timeout, on any link.
fn next_part_bytes(bytes: u64, took: Duration, timeout: Duration) -> u64 {
    let next = if took < timeout / 8 {
        2 * bytes
    } else if took > timeout / 3 {
        bytes / 2
    } else {
        bytes
    };
    next.clamp(UPLOAD_PART_BYTES_MIN, u64::from(ADMIN_BYTES_MAX) - 4096)
}

fn upload_file(
    node: &Client,
    id: u64,
    path: &Path,
    len: u64,
    interrupt: &InterruptGuard,
) -> Result<(), Failure> {
    let failed = |error| refused(format!("cannot read {}: {error}", path.display()));
    let mut file = File::open(path).map_err(failed)?;
    let mut offset = 0;
    let mut progress = progress_bar_callback();
    let mut part_bytes = UPLOAD_PART_BYTES_MIN;
    while offset < len {
        let mut data = vec![0; (len - offset).min(part_bytes) as usize];
        file.read_exact(&mut data).map_err(failed)?;
        let end = offset + data.len() as u64;
        // The lock delays the cleanup after a signal. Otherwise a part could arrive after the upload was removed.
        let _uninterrupted = interrupt.lock_pending_cleanup();
        let began = Instant::now();
        node.change(Verb::Upload(Upload { id, offset, data: data.into() }))?;
        part_bytes = next_part_bytes(part_bytes, began.elapsed(), node.timeout());
        offset = end;
        progress(offset, len);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_an_upload_fit_the_timeout_on_any_link() {
        let timeout = Duration::from_secs(10);
        for bytes_per_s in [4e3, 50e3, 1e9] {
            let mut bytes = UPLOAD_PART_BYTES_MIN;
            for _ in 0..10 {
                let took = Duration::from_secs_f64(bytes as f64 / bytes_per_s);
                assert!(took < timeout / 2, "{bytes} bytes at {bytes_per_s} B/s");
                bytes = next_part_bytes(bytes, took, timeout);
            }
            assert_eq!(bytes > 1_000_000, bytes_per_s > 1e6);
        }
    }
}
