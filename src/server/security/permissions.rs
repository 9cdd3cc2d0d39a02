//! Which role a request of an administrator needs.

use std::net::IpAddr;

use packmaster_core::admin::render::shell::printable;
use packmaster_core::control::ARCHIVE;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::plan_restore::State;
use packmaster_proto::admin::{AdminRequest, PlanRestore};
use packmaster_proto::entry::Order;

use super::{Identity, Role};

const CLAIMED_NAME_CHARS_MAX: usize = 64;

fn required_role(verb: &Verb) -> (Role, &'static str) {
    match verb {
        Verb::Status(_) => (Role::Viewer, "status"),
        Verb::Top(_) => (Role::Viewer, "top"),
        Verb::History(_) => (Role::Viewer, "history"),
        Verb::ConfigShow(_) => (Role::Viewer, "config show"),
        Verb::Generations(_) => (Role::Viewer, "generations"),
        Verb::Promote(promote) if promote.accept_loss => (Role::Admin, "promote --accept-loss"),
        Verb::Promote(_) => (Role::Operator, "promote"),
        Verb::SchedulePromote(_) => (Role::Operator, "promote"),
        Verb::Drain(_) => (Role::Operator, "drain"),
        Verb::Pack(_) => (Role::Operator, "pack"),
        Verb::SetPause(_) => (Role::Operator, "pause and resume"),
        Verb::ConfigSet(set) if set.name.starts_with(ARCHIVE) => {
            (Role::Admin, "changing the archive")
        }
        Verb::ConfigApply(file)
            if file.settings.iter().any(|set| set.name.starts_with(ARCHIVE)) =>
        {
            (Role::Admin, "a file with settings of the archive")
        }
        Verb::ConfigApply(_) => (Role::Operator, "config apply"),
        Verb::RestartArchive(_) => (Role::Admin, "accept-archive-loss"),
        Verb::PlanRestore(PlanRestore { state: Some(State::CommitsSinceWallUs(_)), .. }) => {
            (Role::Operator, "history --commits")
        }
        Verb::ListAuthors(_) => (Role::Operator, "history --commits"),
        Verb::Restore(_) | Verb::PlanRestore(_) | Verb::Upload(_) => (Role::Admin, "restore"),
        Verb::ArchiveTurn(_) => (Role::Admin, "reporting on the archive"),
        Verb::NoteBackup(_) | Verb::NoteBackupAttempt(_) | Verb::NoteRefusedBackup(_) => {
            (Role::Operator, "backup")
        }
        Verb::AcceptLoss(_) => (Role::Admin, "accept-loss"),
        Verb::TakeBackArchive(_) => (Role::Admin, "copy take-back-archive"),
        Verb::ConfigSet(_) => (Role::Operator, "config set"),
        Verb::Metrics(_) => (Role::Viewer, "metrics"),
        Verb::ReadLog(_) | Verb::SetLogLevel(_) => (Role::Operator, "log"),
        Verb::Record(_) => (Role::Operator, "record"),
        Verb::NodeConfig(_) => (Role::Operator, "support and what-if"),
        Verb::Verify(_) => (Role::Operator, "verify"),
        Verb::Salvage(salvage) if salvage.decision.is_some() => (Role::Admin, "salvage"),
        Verb::Salvage(_) => (Role::Operator, "the list of salvage"),
        Verb::ListFiles(_) | Verb::ReadFile(_) | Verb::HashFile(_) | Verb::WaitFiles(_) => {
            (Role::Operator, "copying the database")
        }
        Verb::Enrol(order) if *order == Order { list_proxies: true, ..Order::default() } => {
            (Role::Viewer, "authority")
        }
        Verb::Enrol(_) => (Role::Admin, "invite and authority"),
        Verb::OpenSession(_) | Verb::LocateObjects(_) => (Role::Admin, "undo"),
        Verb::ReplaceDisk(_) => (Role::Admin, "member replace"),
        Verb::NameClient(_) => (Role::Admin, "naming a client"),
        Verb::NoteHook(_) => (Role::Admin, "writing to the history"),
        Verb::AddMember(_) => (Role::Admin, "member add"),
        Verb::RemoveMember(_) => (Role::Admin, "member remove"),
        Verb::SetMember(_) => (Role::Admin, "member set"),
    }
}

/// Who an administrator is, and how that was established.
pub(crate) enum Principal {
    Certificate(Identity, IpAddr),
    /// A user of this host with this uid, as reported by the kernel.
    User(Identity, u32),
    /// Nothing but the address, on a peer port without TLS. Everything is allowed.
    Address(IpAddr),
}

impl Principal {
    /// Who has asked, for the history and the log. `claimed` is what the request says.
    pub fn asked_by(&self, claimed: &str) -> String {
        match self {
            Principal::Certificate(identity, from) => format!("{} from {from}", identity.name),
            Principal::User(identity, uid) => format!("{} (uid {uid})", identity.name),
            Principal::Address(from) => {
                let claimed: String = claimed.chars().take(CLAIMED_NAME_CHARS_MAX).collect();
                format!("{from} (claims {})", printable(&claimed))
            }
        }
    }

    /// Why this administrator may not send this request; None if it is allowed.
    /// `invites` says whether the cluster issues certificates by invitation, which changes the advice.
    pub(crate) fn why_forbidden(&self, request: &AdminRequest, invites: bool) -> Option<String> {
        let (role, what) = required_role(request.verb.as_ref()?);
        let (Principal::Certificate(identity, _) | Principal::User(identity, _)) = self else {
            return None;
        };
        let Identity { name, role: has, .. } = identity;
        if *has >= role {
            return None;
        }
        let has = has.name();
        let role = role.name();
        let remedy = match self {
            Principal::Certificate(..) if invites => {
                format!(
                    "get a new invitation from an admin: packmaster invite --name {name} --role {role}"
                )
            }
            Principal::Certificate(..) => {
                format!("issue another certificate: packmaster cert admin {name} --role {role}")
            }
            _ => format!(
                "use sudo, or name one of the user's groups in [ctl] {role}s in the node's configuration"
            ),
        };
        Some(format!(
            "{name} has the role {has}, but {what} needs the role {role}. To allow it, {remedy}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use packmaster_proto::admin::{AddMember, Promote, Status};

    use super::*;

    #[test]
    fn a_claimed_name_cannot_add_a_line_to_the_history() {
        let stranger = Principal::Address([127, 0, 0, 1].into());
        assert_eq!(stranger.asked_by("ann"), "127.0.0.1 (claims ann)");
        let forged = stranger.asked_by("ann)\n\x1b[2Kroot (uid 0");
        assert!(forged.starts_with("127.0.0.1 (claims ann)") && !forged.contains(char::is_control));
    }

    #[test]
    fn each_role_may_do_what_the_lower_ones_may() {
        let verbs = [
            Verb::Status(Status::default()),
            Verb::Promote(Promote::default()),
            Verb::AddMember(AddMember::default()),
        ];
        for (role, allowed) in [(Role::Viewer, 1), (Role::Operator, 2), (Role::Admin, 3)] {
            let ann = Identity { cluster: "shop".into(), role, name: "ann".into() };
            let ann = Principal::Certificate(ann, [10, 0, 0, 7].into());
            let refused = verbs.clone().map(|verb| {
                ann.why_forbidden(
                    &AdminRequest { verb: Some(verb), ..AdminRequest::default() },
                    false,
                )
            });
            assert_eq!(refused.iter().filter(|it| it.is_none()).count(), allowed, "{refused:?}");
        }
    }
}
