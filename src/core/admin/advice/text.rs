//! The command and the reason of each kind of advice.

use std::fmt;

use super::Advice;
use crate::admin::certificate::expiry_text;
use crate::admin::secrets::LEFT_OUT;
use crate::admin::shell::{printable, quoted};

impl Advice {
    /// The command to run: on the node's host if the advice concerns a node, otherwise on any host that reaches the
    /// cluster. Commands that issue certificates are run where the CA's directory is.
    pub fn command(&self) -> String {
        self.command_and_reason().0
    }

    /// The reason, and what else to do.
    pub fn why(&self) -> String {
        self.command_and_reason().1
    }

    fn command_and_reason(&self) -> (String, String) {
        match self {
            Advice::FreeSpaceToStart { at, why } => (
                at.df_command(),
                format!(
                    "{at} has stopped: {why}. It waits for free disk space when it restarts. Unless a supervisor such \
                     as systemd has restarted it, run: {}",
                    at.start_command()
                ),
            ),
            Advice::Start { at } if at.is_restarted_by_playground() => (
                at.start_command(),
                format!("{} is not running, and the playground will start it again", at.name),
            ),
            Advice::Start { at } if at.process.is_none() => (
                at.start_command(),
                format!(
                    "{at} does not answer. Run this on its host, in the node's directory unless it is a service: the \
                     output shows how to start the node"
                ),
            ),
            Advice::Start { at } => (
                at.start_command(),
                format!(
                    "{at} does not answer: its port refuses connections, so it is not running{}",
                    at.failed_start_hint()
                ),
            ),
            Advice::Restart { at } => (
                at.restart_command(),
                format!(
                    "{at} does not answer: it hangs, or its host or the network is down. If `{}` works on that host, \
                     check the network instead{}",
                    at.status_command(),
                    at.removed_container_hint()
                ),
            ),
            Advice::AskIt { at } if at.process.is_some() => (
                at.status_command(),
                format!(
                    "{at} does not answer the node that was asked, which may itself be cut off: if this command works, \
                     check the network"
                ),
            ),
            Advice::AskIt { at } => (
                at.status_command(),
                format!(
                    "{at} does not answer, and has not answered since the node that was asked started: check whether \
                     it runs"
                ),
            ),
            Advice::AskHowFar { at } if at.is_set_up_by_serve_or_join() => (
                at.status_command(),
                format!("{at} is starting: shows its progress"),
            ),
            Advice::AskHowFar { at } => (at.status_command(), format!("{} is starting: shows its progress", at.name)),
            Advice::Watch { at } => (
                "packmaster ctl status --watch".to_owned(),
                format!("{} recovers automatically", at.name),
            ),
            Advice::PutDirectoryBack { at } => (
                at.stop_command(),
                format!(
                    "{at} has lost votes or promises (its election records); stop it, wait until its process has \
                     exited, put its data directory back exactly as it last was, and start it: {}",
                    at.start_command()
                ),
            ),
            Advice::ReplaceDisk { at } => (
                format!("packmaster ctl member replace {}", quoted(&at.name)),
                format!(
                    "{} has another disk than before. If the old disk is gone for good, this admits the new one",
                    at.name
                ),
            ),
            Advice::SetAddress { at, peer } => (
                format!("packmaster ctl member set {} --peer {}", quoted(&at.name), quoted(peer)),
                format!("{} does not answer at {}, and reports from {peer} that it has moved there", at.name, at.peer),
            ),
            Advice::AddMember { name, peer } => (
                format!("packmaster ctl member add {}", quoted(name)),
                format!(
                    "a node at {peer} asks to join under this name; without --role, it gets the role in its \
                     configuration, or else becomes a voter"
                ),
            ),
            Advice::VerifyFile { at, why } => (at.verify_file_command(), format!("{at}: {why}")),
            Advice::KeepRunning { at, why } => (
                at.list_directory_command(),
                format!(
                    "{at}: do not stop it; free enough disk space for a copy of its data file, and the node recreates \
                     the file: {why}"
                ),
            ),
            Advice::LookAtDirectory { at, why } => (at.list_directory_command(), format!("{at} {why}")),
            Advice::LookAtDisk { at, why } => (
                at.df_command(),
                format!(
                    "{at} is failing: {why}. Free space on that file system, but delete nothing in the data directory. \
                     If there is enough, look for a slow disk in dmesg"
                ),
            ),
            Advice::LookAtKernelLog { at, why } => ("dmesg".to_owned(), format!("{at}'s file is damaged: {why}")),
            Advice::RenewCertificate { at, directory, why } => (
                format!("packmaster cert renew {}", quoted(&at.name)),
                format!(
                    "run this on the host that has the CA directory (certs); then copy the files in certs/node-{} to \
                     {directory} on {}: its certificate {why}. --days sets another lifetime. If the node is not \
                     running, start it afterwards",
                    at.name, at.host
                ),
            ),
            Advice::RenewProxyCertificate { name, days_left } => (
                format!("packmaster cert renew {}", quoted(name)),
                format!(
                    "run this on the host that has the CA directory (certs); then copy the files in certs/proxy-{name} \
                     to that proxy: its certificate {}",
                    expiry_text(*days_left, None)
                ),
            ),
            Advice::RenewAuthority { at, why } => (
                at.check_config_command(),
                format!("{at}: its certificate {why}. Renew that CA, or change to a new one: see guides/security.md"),
            ),
            Advice::InviteAgain { at, why } => (
                format!("packmaster invite --name {}", quoted(&at.name)),
                format!(
                    "the certificate of {} {why}. Run this command on another member's host. Then run the printed \
                     command on {}{}",
                    at.name, at.host, at.join_options_text()
                ),
            ),
            Advice::CopyAuthority { at, to } => (
                format!("packmaster ctl authority --copy-to {}", quoted(&to.name)),
                format!(
                    "{} alone has the key of the CA, which issues and renews certificates; this makes a second copy",
                    at.name
                ),
            ),
            Advice::ReplaceAuthority { why } => (
                "packmaster ctl authority --replace".to_owned(),
                format!("{why}: this creates a new CA"),
            ),
            Advice::CheckConfiguration { at, why } => (at.check_config_command(), format!("{at}: {why}")),
            Advice::FreeSpaceToPack { at, why } => (at.df_command(), format!("{at} {why}")),
            Advice::GoOnWithMajority { away } => (
                "packmaster ctl config set durability majority".to_owned(),
                format!("commits continue without {away}"),
            ),
            Advice::AcceptLoss { name } => (
                format!("packmaster ctl promote {} --accept-loss --dry-run", quoted(name)),
                format!(
                    "only if the last master's disk is gone for good: shows from which commit {name} would continue"
                ),
            ),
            Advice::Rescue { peer } => (
                format!("packmaster ctl rescue show {}", quoted(peer)),
                "only if the missing disks are gone for good: shows what is left, and changes nothing".to_owned(),
            ),
            Advice::ReadLog { name, why } => (format!("packmaster ctl log {}", quoted(name)), why.clone()),
            Advice::CheckClock { at, ahead_s } => (
                "date -u".to_owned(),
                format!(
                    "{at}'s clock differs from the others by {ahead_s:+} s. The cluster uses the majority's time, but \
                     certificates and logs depend on this clock: correct it"
                ),
            ),
            Advice::PackAgain { why } => (
                "packmaster ctl pack --wait".to_owned(),
                format!("the last pack has failed: {why}. No data is harmed. Fix the cause, and then pack again"),
            ),
            Advice::MeasureDisk { at, ms } => (
                "vmstat 1 5".to_owned(),
                format!(
                    "{at}'s disk is slow: a write waits about {ms} ms. If the columns bi or bo are high, find what \
                     else uses the disk, or set pack.rate; otherwise look for errors in dmesg"
                ),
            ),
            Advice::FindConflicts { percent } => (
                "packmaster ctl top".to_owned(),
                format!(
                    "{percent} % of recent transactions ended in a conflict: shows the objects that clients compete \
                     for"
                ),
            ),
            Advice::RepairFromBackup { at } => (
                format!("packmaster shelf repair {}/current.durus --from BACKUP", at.data_dir_or_dot()),
                format!(
                    "{at} must be stopped for this, but no other node: `{}`. BACKUP is a backup or replica made since \
                     the last pack (without one, salvage the file: see \"Damaged files\" in guides/trouble.md). Then \
                     start the node, and the others repair themselves: `{}`",
                    at.stop_command(), at.start_command()
                ),
            ),
            Advice::PackPastDamage { at } => (
                "packmaster ctl pack --wait".to_owned(),
                format!(
                    "{}'s damage holds only garbage, and a pack removes it without loss. Do not restart a node before \
                     the pack: only a running node knows what the damaged blocks held",
                    at.name
                ),
            ),
            Advice::Salvage { at } => (
                "packmaster ctl salvage".to_owned(),
                format!(
                    "only if no other node and no backup has the blocks that are damaged on {}: shows the objects that \
                     may be affected, and discards nothing until you accept the loss",
                    at.name
                ),
            ),
            Advice::ReadHistory => ("packmaster ctl history".to_owned(), "shows what happened".to_owned()),
            Advice::Resume => ("packmaster ctl resume".to_owned(), "automatic failover is off".to_owned()),
            Advice::ResumeNode { name } => (
                format!("packmaster ctl resume {}", quoted(name)),
                format!("lets automatic elections replace or choose {name}"),
            ),
            Advice::UndoDrain { name } => (
                format!("packmaster ctl drain {} --undo", quoted(name)),
                format!("when the work on {name} is done"),
            ),
            Advice::CancelPack { name, phase } => (
                "packmaster ctl pack --cancel".to_owned(),
                format!("only if the pack should not continue without {name}, where it has {phase}"),
            ),
            Advice::FollowPack => ("packmaster ctl pack --wait".to_owned(), "follow the pack".to_owned()),
            Advice::ListGenerations => (
                "packmaster ctl generations".to_owned(),
                "shows which older files are kept, and for which nodes".to_owned(),
            ),
            Advice::PromoteBetter { name, priority } => (
                format!("packmaster ctl promote {}", quoted(name)),
                format!("has priority {priority} and is in sync"),
            ),
        }
    }
}

/// A line for a shell: the command, and the reason as a comment.
impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (command, why) = self.command_and_reason();
        let why = printable(&why);
        write!(f, "{command}  # {why}")?;
        if command.contains(LEFT_OUT) || why.contains(LEFT_OUT) {
            write!(
                f,
                ". Replace {LEFT_OUT} with the real value, which is hidden because it may be secret"
            )?;
        }
        Ok(())
    }
}
