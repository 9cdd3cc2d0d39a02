//! Says which part of a node answers each request of an administrator.
//!
//! A request passes the peer port, the gateway and the run loop before it reaches the core's router. Each of them takes
//! the requests of its own handlers. The `match` here is exhaustive, so a new request does not compile without one.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminRequest, Restore};

use super::render::shell::printable;

/// The part of a node that answers a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminHandlerKind {
    /// The peer port, which turns the connection into a Durus session.
    Session,
    /// The shell's handler of `ctl salvage`.
    Salvage,
    /// The shell's handler that prepares a restore.
    RestorePlan,
    /// The shell's handler of invitations and certificates.
    Enrolment,
    /// The shell's log, metrics and authors of commits.
    Telemetry,
    /// The flight recorder in the run loop, which also has the configuration.
    Recorder,
    /// The core's scrub.
    Scrub,
    /// The part of the core that keeps the state from before a restore.
    WayBack,
    /// The core's knowledge of the archive and of backups.
    Archive,
    /// The core's knowledge of commits that a single node is missing.
    MissingCommits,
    /// The core's Durus sessions, which count their clients' activity (`ctl top`).
    Top {
        /// For how many milliseconds they count.
        for_ms: u32,
    },
    /// The core's handler that reads files for backups and replicas.
    Copies,
    /// The core's `Admin`, which answers from what this node knows.
    AnyNode,
    /// The core's `Admin`, which forwards the request to the Raft leader.
    Leader,
}

/// The handler of `request`. A request that this version does not know is refused by any node.
pub fn handler_of(request: &AdminRequest) -> AdminHandlerKind {
    let Some(verb) = &request.verb else { return AdminHandlerKind::AnyNode };
    match verb {
        Verb::OpenSession(_) => AdminHandlerKind::Session,
        Verb::Salvage(_) => AdminHandlerKind::Salvage,
        Verb::PlanRestore(_) | Verb::Upload(_) => AdminHandlerKind::RestorePlan,
        Verb::Enrol(_) => AdminHandlerKind::Enrolment,
        Verb::ReadLog(_) | Verb::SetLogLevel(_) | Verb::Metrics(_) | Verb::ListAuthors(_) => {
            AdminHandlerKind::Telemetry
        }
        Verb::Record(_) | Verb::NodeConfig(_) => AdminHandlerKind::Recorder,
        Verb::Verify(_) => AdminHandlerKind::Scrub,
        Verb::Restore(restore) if restore.release => AdminHandlerKind::WayBack,
        Verb::ArchiveTurn(_)
        | Verb::NoteBackup(_)
        | Verb::NoteBackupAttempt(_)
        | Verb::NoteRefusedBackup(_)
        | Verb::TakeBackArchive(_) => AdminHandlerKind::Archive,
        Verb::AcceptLoss(_) => AdminHandlerKind::MissingCommits,
        Verb::Top(top) => AdminHandlerKind::Top { for_ms: top.for_ms },
        Verb::ListFiles(_)
        | Verb::ReadFile(_)
        | Verb::HashFile(_)
        | Verb::WaitFiles(_)
        | Verb::LocateObjects(_) => AdminHandlerKind::Copies,
        Verb::Status(_)
        | Verb::History(_)
        | Verb::ConfigShow(_)
        | Verb::Generations(_)
        | Verb::NameClient(_) => AdminHandlerKind::AnyNode,
        Verb::Promote(_)
        | Verb::SchedulePromote(_)
        | Verb::Drain(_)
        | Verb::SetPause(_)
        | Verb::Pack(_)
        | Verb::Restore(_)
        | Verb::ConfigSet(_)
        | Verb::ConfigApply(_)
        | Verb::RestartArchive(_)
        | Verb::NoteHook(_)
        | Verb::AddMember(_)
        | Verb::RemoveMember(_)
        | Verb::SetMember(_)
        | Verb::ReplaceDisk(_) => AdminHandlerKind::Leader,
    }
}

/// Escapes a request's reason. In the history and logs, control characters could forge lines or control a terminal.
pub fn sanitize_reason(request: &mut AdminRequest) {
    let reason = match &mut request.verb {
        Some(Verb::Promote(promote)) => &mut promote.reason,
        Some(Verb::Restore(Restore { source: Some(source), .. })) => &mut source.what,
        Some(Verb::Drain(drain)) => &mut drain.reason,
        Some(Verb::SchedulePromote(promote)) => &mut promote.reason,
        Some(Verb::AddMember(add)) => &mut add.reason,
        Some(Verb::RemoveMember(remove)) => &mut remove.reason,
        Some(Verb::SetMember(set)) => &mut set.reason,
        Some(Verb::ReplaceDisk(replace)) => &mut replace.reason,
        _ => return,
    };
    *reason = printable(reason);
}
