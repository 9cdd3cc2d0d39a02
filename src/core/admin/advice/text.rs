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
        match self {
            Advice::FreeSpaceToStart { at, .. }
            | Advice::LookAtDisk { at, .. }
            | Advice::FreeSpaceToPack { at, .. } => match at.data_dir() {
                Some(dir) => format!("df -h {dir}"),
                None => "df -h".to_owned(),
            },
            Advice::KeepRunning { at, .. } | Advice::LookAtDirectory { at, .. } => {
                let dir = at.data_dir().unwrap_or_else(|| ".".to_owned());
                format!("ls -la {dir}; df -h {dir}")
            }
            Advice::Start { at } => at.start(),
            Advice::Restart { at } => at.restart(),
            Advice::AskIt { at } | Advice::AskHowFar { at } => at.ask(),
            Advice::Watch { .. } => "packmaster ctl status --watch".to_owned(),
            Advice::PutDirectoryBack { at } => at.stop(),
            Advice::ReplaceDisk { at } => {
                format!("packmaster ctl member replace {}", quoted(&at.name))
            }
            Advice::SetAddress { at, peer } => {
                format!("packmaster ctl member set {} --peer {}", quoted(&at.name), quoted(peer))
            }
            Advice::AddMember { name, .. } => {
                format!("packmaster ctl member add {}", quoted(name))
            }
            Advice::VerifyFile { at, .. } => match at.data_dir() {
                Some(dir) => format!("packmaster shelf verify {dir}/current.durus"),
                None => format!("packmaster ctl verify {} --wait", quoted(&at.name)),
            },
            Advice::LookAtKernelLog { .. } => "dmesg".to_owned(),
            Advice::RenewCertificate { at, .. } => {
                format!("packmaster cert renew {}", quoted(&at.name))
            }
            Advice::InviteAgain { at, .. } => {
                format!("packmaster invite --name {}", quoted(&at.name))
            }
            Advice::CopyAuthority { to, .. } => {
                format!("packmaster ctl authority --copy-to {}", quoted(&to.name))
            }
            Advice::ReplaceAuthority { .. } => "packmaster ctl authority --replace".to_owned(),
            Advice::RenewProxyCertificate { name, .. } => {
                format!("packmaster cert renew {}", quoted(name))
            }
            Advice::CheckConfiguration { at, .. } | Advice::RenewAuthority { at, .. } => at.check(),
            Advice::GoOnWithMajority { .. } => {
                "packmaster ctl config set durability majority".to_owned()
            }
            Advice::AcceptLoss { name } => {
                format!("packmaster ctl promote {} --accept-loss --dry-run", quoted(name))
            }
            Advice::Rescue { peer } => format!("packmaster ctl rescue show {}", quoted(peer)),
            Advice::ReadLog { name, .. } => format!("packmaster ctl log {}", quoted(name)),
            Advice::MeasureDisk { .. } => "vmstat 1 5".to_owned(),
            Advice::FindConflicts { .. } => "packmaster ctl top".to_owned(),
            Advice::RepairFromBackup { at } => {
                let dir = at.data_dir().unwrap_or_else(|| ".".to_owned());
                format!("packmaster shelf repair {dir}/current.durus --from BACKUP")
            }
            Advice::CheckClock { .. } => "date -u".to_owned(),
            Advice::ReadHistory => "packmaster ctl history".to_owned(),
            Advice::Resume => "packmaster ctl resume".to_owned(),
            Advice::ResumeNode { name } => format!("packmaster ctl resume {}", quoted(name)),
            Advice::UndoDrain { name } => format!("packmaster ctl drain {} --undo", quoted(name)),
            Advice::CancelPack { .. } => "packmaster ctl pack --cancel".to_owned(),
            Advice::Salvage { .. } => "packmaster ctl salvage".to_owned(),
            Advice::FollowPack | Advice::PackAgain { .. } | Advice::PackPastDamage { .. } => {
                "packmaster ctl pack --wait".to_owned()
            }
            Advice::ListGenerations => "packmaster ctl generations".to_owned(),
            Advice::PromoteBetter { name, .. } => {
                format!("packmaster ctl promote {}", quoted(name))
            }
        }
    }

    /// The reason, and what else to do.
    pub fn why(&self) -> String {
        match self {
            Advice::FreeSpaceToStart { at, why } => {
                format!(
                    "{at} has stopped: {why}. It waits for free disk space when it restarts. Unless a supervisor such \
                     as systemd has restarted it, run: {}",
                    at.start()
                )
            }
            Advice::Start { at } if at.is_restarted_by_playground() => {
                format!("{} is not running, and the playground will start it again", at.name)
            }
            Advice::Start { at } if at.process.is_none() => format!(
                "{at} does not answer. Run this on its host, in the node's directory unless it is a service: the \
                 output shows how to start the node"
            ),
            Advice::Start { at } => {
                format!("{at} does not answer: its port refuses connections, so it is not running")
            }
            Advice::Restart { at } => {
                format!(
                    "{at} does not answer: it hangs, or its host or the network is down. If `{}` works on that host, \
                     check the network instead",
                    at.ask()
                )
            }
            Advice::AskIt { at } if at.process.is_some() => format!(
                "{at} does not answer the node that was asked, which may itself be cut off: if this command works, \
                 check the network"
            ),
            Advice::AskIt { at } => {
                format!(
                    "{at} does not answer, and has not answered since the node that was asked started: check whether \
                     it runs"
                )
            }
            Advice::AskHowFar { at } if at.is_enrolled() => {
                format!("{at} is starting: shows its progress")
            }
            Advice::AskHowFar { at } => format!("{} is starting: shows its progress", at.name),
            Advice::Watch { at } => format!("{} recovers automatically", at.name),
            Advice::PutDirectoryBack { at } => format!(
                "{at} has lost votes or promises (its election records); stop it, wait until its process has exited, \
                 put its data directory back exactly as it last was, and start it: {}",
                at.start()
            ),
            Advice::ReplaceDisk { at } => format!(
                "{} has another disk than before. If the old disk is gone for good, this admits the new one",
                at.name
            ),
            Advice::SetAddress { at, peer } => format!(
                "{} does not answer at {}, and reports from {peer} that it has moved there",
                at.name, at.peer
            ),
            Advice::AddMember { peer, .. } => {
                format!(
                    "a node at {peer} asks to join under this name; without --role, it gets the role in its \
                     configuration, or else becomes a voter"
                )
            }
            Advice::VerifyFile { at, why } => format!("{at}: {why}"),
            Advice::KeepRunning { at, why } => format!(
                "{at}: do not stop it; free enough disk space for a copy of its data file, and the node recreates the \
                 file: {why}"
            ),
            Advice::LookAtDirectory { at, why } => format!("{at} {why}"),
            Advice::LookAtDisk { at, why } => format!(
                "{at} is failing: {why}. If the disk is not full, look for a slow disk in dmesg; `ctl drain` moves the \
                 clients away"
            ),
            Advice::LookAtKernelLog { at, why } => format!("{at}'s file is damaged: {why}"),
            Advice::RenewCertificate { at, directory, why } => format!(
                "run this on the host that has the CA directory (certs); then copy the files in certs/node-{} to \
                 {directory} on {}: its certificate {why}. --days sets another lifetime. If the node is not running, \
                 start it afterwards",
                at.name, at.host
            ),
            Advice::RenewProxyCertificate { name, days_left } => format!(
                "run this on the host that has the CA directory (certs); then copy the files in certs/proxy-{name} to \
                 that proxy: its certificate {}",
                expiry_text(*days_left, None)
            ),
            Advice::RenewAuthority { at, why } => format!(
                "{at}: its certificate {why}. Renew that CA, or change to a new one: see guides/security.md"
            ),
            Advice::InviteAgain { at, why } => format!(
                "the certificate of {} {why}. Run this command on another member's host. Then run the printed command \
                 on {}{}",
                at.name,
                at.host,
                match (&at.process, at.data_dir()) {
                    (Some(process), Some(dir)) if !process.unit.is_empty() =>
                        format!(" with --data {dir} --service"),
                    (_, Some(dir)) =>
                        format!(" with --data {dir}, after you have stopped the node"),
                    _ => ", with --service if the node is a service".to_owned(),
                }
            ),
            Advice::CopyAuthority { at, .. } => format!(
                "{} alone has the key of the CA, which issues and renews certificates; this makes a second copy",
                at.name
            ),
            Advice::ReplaceAuthority { why } => format!("{why}: this creates a new CA"),
            Advice::CheckConfiguration { at, why } => format!("{at}: {why}"),
            Advice::FreeSpaceToPack { at, why } => format!("{at} {why}"),
            Advice::GoOnWithMajority { away } => format!("commits continue without {away}"),
            Advice::AcceptLoss { name } => {
                format!(
                    "only if the last master's disk is gone for good: shows from which commit {name} would continue"
                )
            }
            Advice::Rescue { .. } => {
                "only if the missing disks are gone for good: shows what is left, and changes \
                nothing"
                    .to_owned()
            }
            Advice::ReadLog { why, .. } => why.clone(),
            Advice::CheckClock { at, ahead_s } => format!(
                "{at}'s clock differs from the others by {ahead_s:+} s. The cluster uses the majority's time, but \
                 certificates and logs depend on this clock: correct it"
            ),
            Advice::PackAgain { why } => {
                format!(
                    "the last pack has failed: {why}. No data is harmed. Fix the cause, and then pack again"
                )
            }
            Advice::MeasureDisk { at, ms } => format!(
                "{at}'s disk is slow: a write waits about {ms} ms. If the columns bi or bo are high, find what else \
                 uses the disk, or set pack.rate; otherwise look for errors in dmesg"
            ),
            Advice::FindConflicts { percent } => format!(
                "{percent} % of recent transactions ended in a conflict: shows the objects that clients compete for"
            ),
            Advice::RepairFromBackup { at } => format!(
                "{at} must be stopped for this, but no other node: `{}`. BACKUP is a backup or replica made since the \
                 last pack (without one, salvage the file: see \"Damaged files\" in guides/trouble.md). Then start the \
                 node, and the others repair themselves: `{}`",
                at.stop(),
                at.start()
            ),
            Advice::PackPastDamage { at } => format!(
                "{}'s damage holds only garbage, and a pack removes it without loss. Do not restart a node before the \
                 pack: only a running node knows what the damaged blocks held",
                at.name
            ),
            Advice::Salvage { at } => format!(
                "only if no other node and no backup has the blocks that are damaged on {}: shows the objects that may \
                 be affected, and discards nothing until you accept the loss",
                at.name
            ),
            Advice::ReadHistory => "shows what happened".to_owned(),
            Advice::Resume => "automatic failover is off".to_owned(),
            Advice::ResumeNode { name } => {
                format!("lets automatic elections replace or choose {name}")
            }
            Advice::UndoDrain { name } => format!("when the work on {name} is done"),
            Advice::CancelPack { name, phase } => {
                format!("only if the pack should not continue without {name}, where it has {phase}")
            }
            Advice::FollowPack => "follow the pack".to_owned(),
            Advice::ListGenerations => {
                "shows which older files are kept, and for which nodes".to_owned()
            }
            Advice::PromoteBetter { priority, .. } => {
                format!("has priority {priority} and is in sync")
            }
        }
    }
}

/// A line for a shell: the command, and the reason as a comment.
impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (command, why) = (self.command(), printable(&self.why()));
        let is_incomplete = command.contains(LEFT_OUT) || why.contains(LEFT_OUT);
        write!(f, "{command}  # {why}")?;
        if is_incomplete {
            write!(
                f,
                ". Replace {LEFT_OUT} with the real value, which is hidden because it may be secret"
            )
        } else {
            Ok(())
        }
    }
}
