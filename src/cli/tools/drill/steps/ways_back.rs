//! The steps that return to earlier data: undoing one transaction, restoring a running cluster, and creating a new
//! cluster from the archive. The clients use a proxy in all of them.

use anyhow::{Context, Result, ensure};
use packmaster_core::admin::model::Status;
use serde_json::Value;

use super::Drill;
use crate::tools::drill::archive::{self, EVERY_S};
use crate::tools::drill::check::RecordedRestore;
use crate::tools::drill::clients::now;

pub fn undo(drill: &mut Drill) -> Result<String> {
    drill.type_line("packmaster cert proxy app")?;
    drill.site.start_proxy("--nodes $PACKMASTER_NODES --tls certs/proxy-app")?;
    drill.spread_clients()?;
    let digest =
        |drill: &Drill| drill.clients.digest_of_list(&drill.site.shell, &drill.site.addresses());
    let before = digest(drill)?;
    drill.clients.delete_list(&drill.site.shell, &drill.site.proxy_address())?;
    // List the commits at once, since only the newest ones are shown.
    let listed = drill.type_line("packmaster ctl history --commits --since 1min --output json")?;
    let seq = last_change_of_a_list(&listed).context("`history --commits` lacks the deletion")?;
    ensure!(digest(drill)? != before, "the deleted data can still be read");
    drill.work_for(drill.size.dwell)?;
    drill.type_line(format!("packmaster ctl undo {seq}"))?;
    ensure!(digest(drill)? == before, "`ctl undo` has not brought the deleted data back");
    Ok(format!(
        "The clients moved to a proxy. An application deleted data by mistake, and the others kept working. That one \
         transaction, number {seq}, was found in the history and undone. The data is as before, and all later commits \
         are kept."
    ))
}

fn last_change_of_a_list(history: &str) -> Option<u64> {
    let history: Value = serde_json::from_str(history).ok()?;
    let is_of_list = |commit: &&Value| commit["classes"].to_string().contains("PersistentList");
    history["commits"].as_array()?.iter().rfind(is_of_list)?["seq"].as_u64()
}

pub fn go_back(drill: &mut Drill) -> Result<String> {
    // Clients are not told the seqs of their commits. So they are paused: the state then has exactly the commits that
    // were acknowledged so far.
    let master = drill.site.master()?;
    drill.clients.pause(&drill.site.shell)?;
    let own_seq = |status: &Status| status.own().map(|node| node.seq);
    let seq = drill.site.wait_for("the number of the last commit", (master, ""), own_seq)?;
    let state = now();
    drill.spread_clients()?;
    drill.work_for(drill.size.dwell)?;
    drill.check_data()?;
    let started = now();
    drill.type_line(format!("packmaster ctl restore --at-seq {seq} --yes"))?;
    drill.clients.note_restore(RecordedRestore { state, asked: started, done: now() });
    Ok(format!(
        "The drill paused the clients briefly, to record the state after transaction {seq}. {:.1} s later the running \
         cluster was told to restore that state. The clients stayed connected and kept working. Exactly the commits \
         between that state and the restore are gone.",
        (started - state) as f64 / 1e9
    ))
}

pub fn lose_all_hosts(drill: &mut Drill) -> Result<String> {
    drill.work_for(drill.size.dwell)?;
    let safe_until = archive::wait_until_current(&mut drill.site, drill.clients.checked_until)?;
    drill.site.end("KILL", &Vec::from_iter(drill.site.all()))?;
    let behind = (now() - safe_until) as f64 / 1e9;
    drill.site.kill_proxy();
    drill.clients.give_up_since(safe_until);
    for host in drill.site.all() {
        drill.type_line(format!("rm -r {0}/data {0}/data.old {0}/tls", drill.site.dir(host)))?;
    }
    drill.type_line("rm -r certs backup.durus")?;
    drill.site.shell.export("PACKMASTER_TLS", "");

    let node = drill.site.serve(&format!("--restore {}", drill.archive.place()))?;
    let status = drill.site.wait_until_healthy()?;
    ensure!(status.backups.archive.is_none(), "the new cluster writes to the old one's archive");
    drill.type_line(format!("packmaster invite {node} --proxy --advertise 127.0.0.1 >token"))?;
    drill.site.start_proxy("--join token --data app")?;
    Ok(format!(
        "All nodes were destroyed with their disks, certificates and backups. One command on a new host created a \
         cluster from the archive, which was updated every {EVERY_S} s and was at most {behind:.1} s behind. The new \
         cluster has all older commits. A new proxy was invited, and the clients connected again."
    ))
}
