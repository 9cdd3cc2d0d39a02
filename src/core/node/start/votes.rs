//! Reads what a node remembers of its votes: the Raft log and the promise. Finds out whether either was lost.

use std::sync::Arc;

use super::{StartError, parse_configured_members};
use crate::control::{Member, State};
use crate::node::state::Setup;
use crate::raft::{OpenedLogContent, RaftLog, RaftLogError};
use crate::storage::promise::{self, PromiseError};
use crate::storage::task::{AMNESIAC, CONFIRMED, CURRENT, REJOINING};
use crate::storage::{Disk, DiskError};
use crate::types::Epoch;

/// What the Raft log and the files beside it say about this node's part in the cluster.
pub(super) struct RecoveredVotingState {
    pub raft_log_content: OpenedLogContent,
    /// The members in the configuration, with which Raft began.
    pub founding_members: Vec<Member>,
    pub missing_files: MissingFiles,
    pub has_other_members: bool,
    /// Nothing shows that this disk has ever taken part in a cluster.
    pub is_new_disk: bool,
    /// The node takes no part until the Raft leader has sent it the log.
    pub must_rejoin: bool,
}

impl RecoveredVotingState {
    /// The replicated state at the end of the Raft log.
    pub fn last_state(&self) -> Option<State> {
        let log = &self.raft_log_content;
        let founders = Vec::from_iter(self.founding_members.iter().map(|member| member.id));
        let entries = log.entries.iter().map(|entry| (entry.index, &entry.data[..]));
        State::of_log(log.snapshot.as_ref().map(|snapshot| &snapshot.data[..]), &founders, entries)
    }
}

/// Opens the Raft log. Creates an empty one if it is lost and other members can send it.
pub(super) fn open_raft_log(
    setup: &Setup,
    log: &slog::Logger,
) -> Result<(RaftLog, RecoveredVotingState), StartError> {
    let disk = &setup.disk;
    let mut lost = find_missing_files(&**disk, setup.born)?;
    let opened = match lost.raft_log {
        None => RaftLog::open(disk.clone()),
        Some(_) => Ok(RaftLog::lost(disk.clone())),
    };
    let (raft_log, recovered) = match opened {
        Err(RaftLogError::Corrupt { offset, why }) => {
            lost.raft_log = Some(format!("is damaged in both copies (byte {offset}: {why})"));
            RaftLog::lost(disk.clone())
        }
        opened => opened?,
    };
    let founding_members = parse_configured_members(setup)?;
    let now_members = match &recovered.snapshot {
        None => founding_members.len(),
        Some(snapshot) => State::decode(&snapshot.data).map_or(1, |state| state.members().count()),
    };
    let marked = disk.exists(REJOINING)?;
    let outdated = marked && disk.exists(AMNESIAC)?;
    // Only another member can have made this node rejoin, even if neither its log nor its configuration has one.
    let others = now_members > 1 || outdated || (marked && recovered.is_empty());
    if outdated && !recovered.is_empty() {
        lost.raft_log = Some("is older than what this node has reported to others".into());
    }
    let (raft_log, recovered) = match lost.raft_log.take_if(|_| others) {
        Some(why) => {
            // If the marker exists, the log on the disk was itself created in place of a lost one.
            let keep = !marked || outdated;
            create_empty_raft_log(disk, marked, keep, &why, log)?
        }
        None => (raft_log, recovered),
    };
    if outdated {
        remove_promise_and_markers(&**disk)?;
        lost.is_promise_lost = true;
    }
    // A member of a grown cluster may have a configuration that lists only itself.
    let is_new_disk = (others || setup.found_after_ms > 0)
        && recovered.is_blank()
        && !disk.exists(REJOINING)?
        && !disk.exists(promise::NAME)?;
    let rejoins = is_new_disk || (others && disk.exists(REJOINING)? && recovered.is_empty());
    if marked && !rejoins {
        slog::warn!(log, "the Raft log is complete again");
        disk.remove(REJOINING)?;
        disk.sync_dir()?;
    }
    lost.is_promise_lost |= rejoins && !disk.exists(promise::NAME)?;
    if let Some(repaired) = &recovered.repaired {
        slog::warn!(log, "the Raft log was repaired from its second copy"; "what" => repaired);
    }
    let votes = RecoveredVotingState {
        raft_log_content: recovered,
        founding_members,
        missing_files: lost,
        has_other_members: others,
        is_new_disk,
        must_rejoin: rejoins,
    };
    Ok((raft_log, votes))
}

/// The epoch that this node has promised; 0 if there is none. Notes a damaged promise in `lost`.
pub(super) fn read_promise(disk: &dyn Disk, lost: &mut MissingFiles) -> Result<Epoch, StartError> {
    let promised = match promise::read(disk) {
        Err(PromiseError::Damaged) => {
            lost.is_promise_lost = true;
            None
        }
        read => read?,
    };
    Ok(if !mutant!(PromiseForgotten) { promised.unwrap_or(Epoch(0)) } else { Epoch(0) })
}

/// Creates an empty Raft log. The marker file is written first: a new log must never be mistaken for one that remembers
/// this node's votes. With `keep`, the existing log files are kept for administrators.
fn create_empty_raft_log(
    disk: &Arc<dyn Disk>,
    marked: bool,
    keep: bool,
    why: &str,
    log: &slog::Logger,
) -> Result<(RaftLog, OpenedLogContent), StartError> {
    if !marked {
        disk.create(REJOINING)?.sync()?;
        disk.sync_dir()?;
    }
    slog::warn!(log, "the Raft log is created anew; this node takes no part until the leader has sent what was in it";
        "raft_log" => why);
    Ok(RaftLog::replace_lost_log(disk.clone(), keep)?)
}

/// Removes the promise and the rollback markers of a disk that is an older copy of itself, and whose Raft log was set
/// aside (`voter::outdated`).
fn remove_promise_and_markers(disk: &dyn Disk) -> Result<(), DiskError> {
    for name in [promise::NAME, CONFIRMED, AMNESIAC] {
        if disk.exists(name)? {
            disk.remove(name)?;
            disk.sync_dir()?;
        }
    }
    Ok(())
}

/// The files that are missing, but existed before.
pub(super) struct MissingFiles {
    /// What has happened to the Raft log, as the end of a sentence.
    pub raft_log: Option<String>,
    pub is_promise_lost: bool,
}

/// Finds out what is missing, before anything is created. See the table in `node::start`.
fn find_missing_files(disk: &dyn Disk, born: bool) -> Result<MissingFiles, DiskError> {
    let promised = disk.exists(promise::NAME)?;
    let used = born || promised || disk.read_link(CURRENT)?.is_some() || disk.exists(CURRENT)?;
    let gone = used && !RaftLog::exists(disk)? && !mutant!(RaftLogMadeAnew);
    let raft_log =
        gone.then(|| "is missing, although other files show that it existed".to_string());
    Ok(MissingFiles { raft_log, is_promise_lost: born && !promised })
}
