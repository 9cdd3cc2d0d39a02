//! The step that each kind of advice stands for.

use std::fmt;

use super::Advice;
use crate::admin::status::certificate::expiry_text;
use crate::next_step::{NextStep, ctl, quoted, run};

const CA_HOST: &str = "the host that has the CA directory (certs)";

impl Advice {
    /// The command to run: on the node's host if the advice concerns a node, otherwise on any host that reaches the
    /// cluster. Commands that issue certificates are run where the CA's directory is.
    pub fn command(&self) -> String {
        self.step().command
    }

    /// The reason, and what else to do.
    pub fn why(&self) -> String {
        self.step().comment()
    }

    pub(in crate::admin) fn step(&self) -> NextStep {
        use Advice::*;
        match self {
            FreeSpaceToStart { at, why } => at.check_space(format!(
                "has stopped: {why}. It waits for free disk space when it restarts. Unless its supervisor \
                 has restarted it, run: {}",
                at.start_command()
            )),
            Start { at } if at.is_restarted_by_playground() => run(
                at.start_command(),
                format!("{} is not running, and the playground will start it again", at.name),
            ),
            Start { at } if at.process.is_none() => at.run(
                at.start_command(),
                "does not answer. Run this on its host, in the node's directory unless it is a service: the output \
                 shows how to start the node. If its data directory is lost, follow \"A lost disk\" in \
                 guides/trouble.md",
            ),
            Start { at } => {
                let why = "does not answer: its port refuses connections, so it is not running";
                at.run(at.start_command(), format!("{why}{}", at.failed_start_hint()))
            }
            Restart { at } => at.run(
                at.restart_command(),
                format!(
                    "does not answer: it hangs, or its host or the network is down. If `{}` works on that host, check \
                     the network instead{}",
                    at.status_command(),
                    at.removed_container_hint()
                ),
            ),
            AskIt { at } if at.process.is_some() => at.run(
                at.status_command(),
                "does not answer the node that was asked, which may itself be cut off: if this command works, check \
                 the network",
            ),
            AskIt { at } => at.run(
                at.status_command(),
                "does not answer, and has not answered since the node that was asked started: check whether it runs",
            ),
            AskHowFar { at } => at.run(at.status_command(), "is starting: shows its progress"),
            Watch { at } => ctl("status --watch", format!("{} recovers automatically", at.name)),
            PutDirectoryBack { at } => {
                let why = "has lost votes or promises (its election records); stop it, wait until its process has \
                    exited, and move its data directory aside. Keep that directory: it may have the only copy of \
                    some commits. Then put the newest directory back exactly as it last was, and start the node";
                at.run(at.stop_command(), format!("{why}: {}", at.start_command()))
            }
            ReplaceDisk { at } => {
                let why = "has another disk than before. If the old disk is gone for good, this admits the new one";
                ctl(format!("member replace {}", quoted(&at.name)), format!("{} {why}", at.name))
            }
            SetAddress { at, peer } => ctl(
                format!("member set {} --peer {}", quoted(&at.name), quoted(peer)),
                format!(
                    "{} does not answer at {}, and calls from {peer}. Run this if it has moved there. If that is a \
                     copy from before a move, stop the copy instead",
                    at.name, at.peer
                ),
            ),
            AddMember { name, peer } => {
                let why = "asks to join under this name; without --role, it gets the role in its configuration, or \
                    else becomes a voter";
                ctl(format!("member add {}", quoted(name)), format!("a node at {peer} {why}"))
            }
            VerifyFile { at, why } => at.run(at.verify_file_command(), format!("is suspect: {why}")),
            KeepRunning { at, why } => at.list_directory(format!(
                "has its data file only in the running process: do not stop it. The node recreates that file as soon \
                 as it has its directory, and enough disk space for a copy: {why}"
            )),
            LookAtDirectory { at, why } => at.list_directory(why),
            LookAtDisk { at, why } => at.check_space(format!(
                "is failing: {why}. Free space on that file system, but delete nothing in the data directory. If there \
                 is enough, look for a slow disk in dmesg"
            )),
            LookAtKernelLog { at, why } => at.run("dmesg", format!("has a damaged file: {why}")),
            RenewCertificate { at, directory, why } => {
                let why = format!(
                    "then copy the files in certs/node-{} to {directory} on {}: its certificate {why}. --days sets \
                     another lifetime. If the node is not running, start it afterwards",
                    at.name, at.host
                );
                run(format!("packmaster cert renew {}", quoted(&at.name)), why).on(CA_HOST)
            }
            RenewProxyCertificate { name, days_left } => {
                let expiry = expiry_text(*days_left, None);
                let why = format!("then copy the files in certs/proxy-{name} to that proxy: its certificate {expiry}");
                run(format!("packmaster cert renew {}", quoted(name)), why).on(CA_HOST)
            }
            RenewAuthority { at, why } => at.check_config(format!(
                "its certificate {why}. Renew that CA, or change to a new one: see guides/security.md"
            )),
            InviteAgain { at, why } => {
                let then = format!("run the printed command on {}{}", at.host, at.join_options_text());
                let why = format!("the certificate of {} {why}. Then {then}", at.name);
                run(format!("packmaster invite --name {}", quoted(&at.name)), why).on("another member's host")
            }
            CopyAuthority { at, to } => {
                let why = "alone has the key of the CA, which issues and renews certificates; this makes a second copy";
                ctl(format!("authority --copy-to {}", quoted(&to.name)), format!("{} {why}", at.name))
            }
            ReplaceAuthority { why } => ctl("authority --replace", format!("{why}: this creates a new CA")),
            CheckConfiguration { at, why } => at.check_config(why),
            FreeSpaceToPack { at, why } => at.check_space(why),
            GoOnWithMajority { away } => {
                ctl("config set durability majority", format!("commits continue without {away}"))
            }
            AcceptLoss { name } => ctl(
                format!("promote {} --accept-loss --dry-run", quoted(name)),
                format!(
                    "only if the last master's disk is gone for good: shows from which commit {name} would continue"
                ),
            ),
            Rescue { peer } => ctl(
                format!("rescue show {}", quoted(peer)),
                "only if the missing disks are gone for good: shows what is left, and changes nothing",
            ),
            ReadLog { name, why } => ctl(format!("log {}", quoted(name)), why),
            CheckClock { at, ahead_s } => {
                let why = "The cluster uses the majority's time, but certificates and logs depend on this clock: \
                    correct it";
                at.run("date -u", format!("has a clock that differs from the others by {ahead_s:+} s. {why}"))
            }
            PackAgain { why } => ctl(
                "pack --wait",
                format!("the last pack has failed: {why}. It has changed no data. Fix the cause, and pack again"),
            ),
            MeasureDisk { at, ms } => {
                let then = "If the columns bi or bo are high, find what else uses the disk, or set pack.rate; \
                    otherwise look for errors in dmesg";
                at.run("vmstat 1 5", format!("has a slow disk: a write waits about {ms} ms. {then}"))
            }
            FindConflicts { percent } => {
                let why = "shows the objects that clients compete for";
                ctl("top", format!("{percent} % of recent transactions ended in a conflict: {why}"))
            }
            RepairFromBackup { at } => at.run(
                format!("packmaster shelf repair {}/current.durus --from BACKUP", at.data_dir_or_dot()),
                format!(
                    "must be stopped for this, but no other node: `{}`. BACKUP is a backup or replica made since the \
                     last pack (without one, salvage the file: see \"Damaged files\" in guides/trouble.md). Then start \
                     the node, and any others repair themselves: `{}`",
                    at.stop_command(), at.start_command()
                ),
            ),
            PackPastDamage { at } => {
                let why = "damage holds only garbage, and a pack removes it without loss. Do not restart a node before \
                    the pack: only a running node knows what the damaged blocks held";
                ctl("pack --wait", format!("{}'s {why}", at.name))
            }
            Salvage { at } => {
                let when = "only if no other node and no backup has the blocks that are damaged";
                let what = "shows the objects that may be affected, and discards nothing until you accept the loss";
                ctl("salvage", format!("{when} on {}: {what}", at.name))
            }
            ReadHistory => ctl("history", "shows what happened"),
            Resume => ctl("resume", "automatic failover is off"),
            ResumeNode { name } => {
                ctl(format!("resume {}", quoted(name)), format!("lets automatic elections replace or choose {name}"))
            }
            UndoDrain { name } => {
                ctl(format!("drain {} --undo", quoted(name)), format!("when the work on {name} is done"))
            }
            CancelPack { name, phase } => ctl(
                "pack --cancel",
                format!("only if the pack should not continue without {name}, where it has {phase}"),
            ),
            // `pack --wait` would start another pack once this one has ended.
            FollowPack => ctl("status --watch", "follow the pack"),
            ListGenerations => ctl("generations", "shows which older files are kept, and for which nodes"),
            PromoteBetter { name, priority } => {
                ctl(format!("promote {}", quoted(name)), format!("has priority {priority} and is in sync"))
            }
        }
    }
}

/// A line for a shell: the command, and the reason as a comment.
impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.step().shell_line())
    }
}
