//! A single node that knows of missing commits takes no others, since two histories cannot be merged.
//!
//! It has no member to fetch them from, but *evidence* may show that it once had more: its own records, a marker or
//! another directory that the shell has found, a proxy, or the archive. All evidence goes into one durable record
//! (`storage::lost_end`). While that has any, the node refuses commits, packs and new members, and changes no archive.
//! It still serves reads, and can be restored.
//!
//! Evidence ends when a start finds the commits in the file (`shelf::missing`), when a restore brings them, or by an
//! *acceptance*. That gives up all commits until its time, whoever reports them later. A rescue and a restore are such
//! decisions too, but do not end the evidence that is recorded already.
//!
//! The node never waits for a source of evidence, so it may have taken commits by the time that it hears of the loss.

use packmaster_proto::admin::AdminRequest;
use packmaster_proto::control::command::Kind as CommandKind;
use packmaster_proto::control::loss_evidence::{Kind, Source};
use packmaster_proto::control::{Acceptance, LossEvidence, LostEnd, PackCancel, TransactionEnd};
use packmaster_proto::proxy::{Follow, SeenTransaction};
use serde::{Deserialize, Serialize};

use crate::admin::{done_reply, refusal, unchanged_reply};
use crate::control::{DecisionKind, State};
use crate::node::state::{Context, DiskTaskPurpose, Setup, consensus, local_file, peers};
use crate::shelf::Shelf;
use crate::shelf::missing::{has_epoch_around, lacks_commits, reaches};
use crate::storage::task::{DiskTask, RECOVERING};
use crate::storage::{Disk, DiskError, lost_end, synced};
use crate::types::{BootId, Chain, CommitId, Epoch, Now, Seq};

/// Why the node refuses a request.
pub(crate) const REFUSAL: &str =
    "this node is missing commits that it once had: see `packmaster status`";

#[derive(Serialize, Deserialize)]
pub struct MissingCommits {
    record: LostEnd,
    /// None unless the node is the only member. Evidence may arrive before Raft has applied its log again.
    sole_member: Option<SoleMember>,
    /// The Raft index and the generation of the file at the last poll.
    polled_at: (u64, u64),
    started_wall_us: u64,
}

/// What the replicated state of a single node says.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct SoleMember {
    origin: [u8; 16],
    /// The last time that an administrator has gone back on purpose.
    went_back: Acceptance,
}

impl SoleMember {
    fn of(state: &State) -> Option<SoleMember> {
        use DecisionKind::{LossAccepted, Rescue, Restore};
        let origin = state.origin().filter(|_| state.members().count() == 1)?;
        let last = state.history().rfind(|it| matches!(it.kind(), Rescue | LossAccepted | Restore));
        let went_back =
            last.map_or_default(|it| Acceptance { wall_us: it.wall_us, raft_index: it.raft_index });
        Some(SoleMember { origin, went_back })
    }
}

/// What a start knows once it has opened the data file.
pub(in crate::node) struct Start<'a> {
    pub setup: &'a Setup,
    /// The end of the Raft log. None if that is empty or lost.
    pub state: Option<State>,
    pub shelf: &'a Shelf,
    pub promised: Epoch,
    pub now: Now,
}

impl MissingCommits {
    /// Compares the file with all evidence, and stores the result. Call this before `synced` forgets the former length.
    pub(in crate::node) fn at_start(
        start: &Start<'_>,
        log: &slog::Logger,
    ) -> Result<Self, DiskError> {
        let Start { setup, shelf, now, .. } = *start;
        let disk = &*setup.disk;
        let stored =
            lost_end::read(disk)?.filter(|_| !mutant!(MissingCommitsForgotten)).unwrap_or_default();
        let mut missing = MissingCommits {
            record: stored.clone(),
            sole_member: start.state.as_ref().and_then(SoleMember::of),
            polled_at: (0, shelf.generation().0),
            started_wall_us: now.wall_us,
        };
        // A damaged file is cut back until it is repaired, and its node serves nobody.
        if let Some(state) = start.state.as_ref().filter(|_| missing.sole_member.is_some())
            && !disk.exists(RECOVERING)?
        {
            // The seal of this node's own restore is later than the missing commits, but does not have them.
            if !shelf.is_restored() || shelf.generation().0 <= stored.generation {
                missing.retain(|evidence| lacks_commits(shelf, evidence).unwrap_or(true));
            }
            // While commits were refused, the records have only followed the older file.
            let own = if stored.evidence.is_empty() {
                own_records(start, state, disk)?
            } else {
                Vec::new()
            };
            for evidence in own.into_iter().chain(setup.former_commits.iter().cloned()) {
                missing.add_if_lacking(evidence, shelf, now);
            }
        }
        let is_accepted = disk.exists(lost_end::ACCEPT_AT_START)?;
        if is_accepted {
            slog::warn!(log, "the loss of earlier commits was accepted before this start");
            missing.accept(start.state.as_ref().map_or(0, State::applied), now);
        }
        if missing.record != stored {
            lost_end::write(disk, &missing.record)?;
        }
        if is_accepted {
            disk.remove(lost_end::ACCEPT_AT_START)?;
            disk.sync_dir()?;
        }
        missing.log_state(!stored.evidence.is_empty() && !is_accepted, log);
        Ok(missing)
    }

    pub fn stops_commits(&self) -> bool {
        !self.record.evidence.is_empty() && self.sole_member.is_some()
    }

    /// The record for the status; None if no commits are missing.
    pub fn report(&self) -> Option<LostEnd> {
        self.stops_commits().then(|| self.record.clone())
    }

    /// The time of the last acceptance. A loss that release 0.9.0 has recorded does not count: nobody has agreed to it.
    pub fn accepted_wall_us(&self) -> u64 {
        let accepted = self.record.accepted.filter(|accepted| accepted.raft_index > 0);
        accepted.map_or(0, |accepted| accepted.wall_us)
    }

    /// The last decision, of any kind, that has given up commits.
    fn given_up(&self) -> Acceptance {
        let went_back = self.sole_member.map_or_default(|member| member.went_back);
        let recorded = self.record.accepted.unwrap_or_default();
        Acceptance {
            wall_us: lost_end::given_up_wall_us(&self.record).max(went_back.wall_us),
            raft_index: recorded.raft_index.max(went_back.raft_index),
        }
    }

    /// A file that cannot be read proves nothing.
    fn add_if_lacking(&mut self, evidence: LossEvidence, shelf: &Shelf, now: Now) {
        let has_time = matches!(evidence.kind(), Kind::Commit | Kind::Transaction);
        let time_us = evidence.end.unwrap_or_default().time_us;
        let is_given_up =
            has_time && time_us <= self.given_up().wall_us && !mutant!(AcceptedLossStopsAgain);
        if !is_given_up && lacks_commits(shelf, &evidence).unwrap_or(false) {
            self.add(evidence, shelf, now);
        }
    }

    fn add(&mut self, evidence: LossEvidence, shelf: &Shelf, now: Now) {
        let (tip, generation) = (shelf.tip(), shelf.generation().0);
        let end = evidence.end.unwrap_or_default();
        if self.record.evidence.is_empty() {
            let wall_us = lost_end::given_up_wall_us(&self.record);
            self.record = LostEnd {
                generation,
                after_seq: tip.seq.0,
                offset: tip.offset,
                bytes: if end.generation == generation {
                    end.offset.saturating_sub(tip.offset)
                } else {
                    0
                },
                at_wall_us: now.wall_us,
                evidence: Vec::new(),
                accepted: self.record.accepted.or(Some(Acceptance { wall_us, raft_index: 0 })),
            };
        }
        let reach = |it: &LossEvidence| it.end.map(|end| (end.seq, end.time_us, end.offset));
        match self.record.evidence.iter_mut().find(|known| known.source == evidence.source) {
            Some(known) if reach(known) < reach(&evidence) => *known = evidence,
            Some(_) => {}
            None => self.record.evidence.push(evidence),
        }
    }

    fn retain(&mut self, is_open: impl Fn(&LossEvidence) -> bool) {
        let had_evidence = !self.record.evidence.is_empty();
        self.record.evidence.retain(is_open);
        if had_evidence && self.record.evidence.is_empty() {
            self.record.at_wall_us = 0;
        }
    }

    /// The clock may have been set back with the disk, so the acceptance reaches at least as far as the evidence.
    fn accept(&mut self, raft_index: u64, now: Now) {
        let times = self.record.evidence.iter().filter_map(|it| Some(it.end?.time_us));
        let wall_us = times.fold(now.wall_us.max(self.given_up().wall_us), u64::max);
        self.record.accepted = Some(Acceptance { wall_us, raft_index: raft_index.max(1) });
        self.retain(|_| false);
    }

    fn log_state(&self, was_stopped: bool, log: &slog::Logger) {
        if self.stops_commits() {
            let source = |it: &LossEvidence| format!("{:?} {}", it.source(), it.name);
            let sources = Vec::from_iter(self.record.evidence.iter().map(source)).join(", ");
            slog::crit!(log, "this node is missing commits that it once had, and takes NO commits. `packmaster status` \
                shows how to get them back, or how to accept the loss"; "evidence" => sources);
        } else if was_stopped {
            slog::info!(log, "the missing commits are back: this node takes commits again");
        }
    }
}

/// How long the data file was, by `synced` and by the last election.
fn own_records(
    start: &Start<'_>,
    state: &State,
    disk: &dyn Disk,
) -> Result<Vec<LossEvidence>, DiskError> {
    let Some(elected) = state.mastership().filter(|it| it.voters == [start.setup.id]) else {
        return Ok(Vec::new());
    };
    let evidence = |name: &str, generation, offset, seq| LossEvidence {
        name: name.into(),
        end: Some(TransactionEnd { generation, offset, seq, epoch: start.promised.0, time_us: 0 }),
        ..LossEvidence::default()
    };
    let opened_seq = state.opened_seq().map_or(0, |seq| seq.0);
    let noted = synced::read(disk)?.filter(|noted| noted.generation <= elected.generation.number);
    let noted =
        noted.map(|noted| evidence(synced::SYNCED, noted.generation.0, noted.offset, opened_seq));
    // After a crash, the file of a generation that was just elected may not be current yet.
    let floor = Some(&elected.floor).filter(|floor| floor.generation == start.shelf.generation().0);
    let floor = floor.and_then(|floor| {
        let tip = floor.tip.as_ref()?;
        Some(evidence("raft-a.log", floor.generation, tip.offset, tip.seq))
    });
    Ok(noted.into_iter().chain(floor).collect())
}

/// Makes a change, and stores the record if that has changed it. The disk writes it before any later commit.
fn update(cx: &mut Context, change: impl FnOnce(&mut MissingCommits, &Shelf, Now)) {
    let before = cx.missing_commits.record.clone();
    change(&mut cx.missing_commits, cx.file.shelf(), cx.now);
    if cx.missing_commits.record != before {
        cx.missing_commits.log_state(cx.missing_commits.sole_member.is_some(), &cx.log);
        store(DiskTaskPurpose::Housekeeping, cx);
    }
}

fn store(purpose: DiskTaskPurpose, cx: &mut Context) {
    cx.queue_task(
        purpose,
        DiskTask::NoteMissingCommits(Box::new(cx.missing_commits.record.clone())),
    );
    cx.missing_commits.polled_at.0 = 0;
    cx.request_heartbeat();
}

fn evidence_of(source: Source, name: &str, kind: Kind, end: TransactionEnd) -> LossEvidence {
    let (source, name, kind) = (source.into(), name.into(), kind.into());
    LossEvidence { source, name, kind, end: Some(end), ..LossEvidence::default() }
}

/// A proxy has connected, and says which transaction it has seen last.
pub fn on_seen_by_proxy(proxy: &str, seen: &SeenTransaction, cx: &mut Context) {
    let is_own =
        cx.missing_commits.sole_member.is_some_and(|own| own.origin[..] == seen.origin[..]);
    if let Some(end) = seen.last.filter(|_| is_own) {
        let kind = if seen.is_commit { Kind::Commit } else { Kind::Transaction };
        let evidence = evidence_of(Source::Proxy, proxy, kind, end);
        update(cx, |missing, shelf, now| missing.add_if_lacking(evidence, shelf, now));
    }
}

/// A proxy of release 0.9.0, or one that was just reloaded, has only a position. That has no time, so after an
/// acceptance it counts only if the proxy was enrolled since.
pub fn on_position_of_proxy(proxy: &str, follow: &Follow, cx: &mut Context) {
    let given_up = cx.missing_commits.given_up();
    let is_enrolled_since = follow.enrolled > given_up.raft_index
        && cx.control.enrolled(BootId(follow.proxy)) == Some(follow.enrolled);
    if cx.missing_commits.sole_member.is_none() || (given_up.wall_us > 0 && !is_enrolled_since) {
        return;
    }
    let shelf = cx.file.shelf();
    let seq = Seq(follow.seq);
    let commit_id =
        follow.commit_id[..].try_into().map(CommitId).ok().filter(|id| *id != CommitId::NONE);
    let own = shelf.meta_at(seq).ok().flatten().filter(|_| seq > shelf.cut());
    if seq > shelf.tip().seq || own.zip(commit_id).is_some_and(|(own, id)| own.commit_id != id) {
        let end = TransactionEnd { seq: seq.0, ..TransactionEnd::default() };
        let chain = follow.chain.iter().take(Chain::LEN).copied().collect();
        let evidence =
            LossEvidence { chain, ..evidence_of(Source::Proxy, proxy, Kind::Chain, end) };
        update(cx, |missing, shelf, now| missing.add(evidence, shelf, now));
    }
}

/// The archive ends with a transaction of this database that the file does not continue. If this node was running at
/// that time, a copy of it has written the transaction.
pub fn on_foreign_end_of_archive(end: TransactionEnd, cx: &mut Context) {
    let is_of_copy = (cx.missing_commits.started_wall_us..=cx.now.wall_us).contains(&end.time_us)
        || has_epoch_around(cx.file.shelf(), end.time_us).unwrap_or(false);
    if cx.missing_commits.sole_member.is_some() && !is_of_copy {
        let evidence =
            evidence_of(Source::Archive, &cx.settings.archive_url, Kind::Transaction, end);
        update(cx, |missing, shelf, now| missing.add_if_lacking(evidence, shelf, now));
    }
}

/// Handles `ctl accept-loss`. The answer waits for the disk.
pub fn on_accept_request(request: u64, message: &AdminRequest, cx: &mut Context) {
    let id = message.id;
    if !cx.missing_commits.stops_commits() {
        let text = "there is no loss to accept: this node knows of no missing commits";
        return cx.answer_request(request, unchanged_reply(id, text));
    }
    if !local_file::has_elected_file(cx) {
        let why =
            "this node does not serve its data file yet: see `packmaster status`, and try again";
        return cx.answer_request(request, refusal(id, why));
    }
    slog::warn!(cx.log, "the loss of commits is accepted: this node takes commits again";
        "asked_by" => &message.asked_by, "seq" => cx.file.tip().seq.0);
    cx.missing_commits.accept(cx.control.applied(), cx.now);
    store(DiskTaskPurpose::LossAccepted { request, id }, cx);
}

pub fn on_acceptance_durable(request: u64, id: u64, cx: &mut Context) {
    let text = format!("the loss is accepted: {} takes commits again", cx.setup.me.name);
    cx.answer_request(request, done_reply(id, text, Vec::new()));
}

/// Follows the replicated state, once that is current.
pub fn poll(cx: &mut Context) {
    let polled_at = (cx.control.applied(), cx.file.generation().0);
    if polled_at == cx.missing_commits.polled_at || peers::followed_master(cx).is_none() {
        return;
    }
    let (_, former_generation) = std::mem::replace(&mut cx.missing_commits.polled_at, polled_at);
    cx.missing_commits.sole_member = SoleMember::of(&cx.control);
    if cx.missing_commits.record.evidence.is_empty() {
        return;
    }
    let (raft_index, generation) = polled_at;
    let found_in = cx.missing_commits.record.generation;
    let restore =
        cx.control.last_restore().filter(|it| (found_in + 1..=generation).contains(&it.generation));
    let restored =
        restore.and_then(|restore| restore.source.as_ref()?.upload_end.as_deref().copied());
    update(cx, |missing, shelf, now| {
        let is_restored = |it: &LossEvidence| restored.is_some_and(|last| reaches(&last, it));
        // A file from before a pack may have all that it takes to build the present generation again.
        let is_rebuilt = |it: &LossEvidence| {
            generation != former_generation
                && it.kind() == Kind::FileEnd
                && it.end.is_some_and(|end| end.generation == generation)
                && !lacks_commits(shelf, it).unwrap_or(true)
        };
        if missing.record.evidence.iter().all(is_restored) {
            missing.accept(raft_index, now);
        }
        // A copy that finds its cluster again gets the commits from the other members.
        let is_alone = missing.sole_member.is_some();
        missing.retain(|it| is_alone && !is_restored(it) && !is_rebuilt(it));
    });
    cancel_pack(cx);
}

/// A pack would make the file incomparable with the one that has the commits.
fn cancel_pack(cx: &mut Context) {
    let pack = cx.control.pack().filter(|_| cx.control.restoring().is_none());
    if let Some(pack) =
        pack.filter(|_| cx.missing_commits.stops_commits() && !mutant!(PackDespiteMissingCommits))
    {
        let why = "commits are missing".into();
        let cancel = PackCancel {
            pack: pack.id.0,
            generation: pack.generation.0,
            why,
            ..Default::default()
        };
        consensus::propose(CommandKind::PackCancel(cancel), cx);
    }
}
