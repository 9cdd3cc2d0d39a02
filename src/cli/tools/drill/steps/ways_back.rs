//! The steps that return to earlier data: undoing one transaction, restoring a running cluster, and creating a new
//! cluster from the archive. The clients use a proxy in all of them.

use anyhow::{Context, Result, ensure};
use packmaster_core::admin::model::Status;
use serde_json::Value;

use super::Drill;
use crate::tools::drill::archive::{self, ARCHIVE_INTERVAL_S};
use crate::tools::drill::check::RecordedRestore;
use crate::tools::drill::clients::monotonic_now_ns;

pub fn delete_and_undo(drill: &mut Drill) -> Result<String> {
    drill.run_line("packmaster cert proxy app")?;
    drill.site.start_proxy("--nodes $PACKMASTER_NODES --tls certs/proxy-app")?;
    drill.spread_clients_over_nodes()?;
    let digest =
        |drill: &Drill| drill.clients.test_list_digest(&drill.site.runner, &drill.site.addresses());
    let before = digest(drill)?;
    drill.clients.clear_test_list(&drill.site.runner, &drill.site.proxy_address())?;
    // List the commits at once, since only the newest ones are shown.
    let listed = drill.run_line("packmaster ctl history --commits --since 1min --json")?;
    let seq = find_list_deletion_seq(&listed).context("`history --commits` lacks the deletion")?;
    ensure!(digest(drill)? != before, "the deleted data can still be read");
    drill.let_clients_commit_for(drill.scale.work_time_between_steps)?;
    drill.run_line(format!("packmaster ctl undo {seq}"))?;
    ensure!(digest(drill)? == before, "`ctl undo` has not brought the deleted data back");
    Ok(format!(
        "The clients moved to a proxy. An application deleted data by mistake, and the others kept working. That one \
         transaction, number {seq}, was found in the history and undone. The data is as before, and all later commits \
         are kept."
    ))
}

fn find_list_deletion_seq(history: &str) -> Option<u64> {
    let history: Value = serde_json::from_str(history).ok()?;
    let is_of_list = |commit: &&Value| commit["classes"].to_string().contains("PersistentList");
    history["commits"].as_array()?.iter().rfind(is_of_list)?["seq"].as_u64()
}

pub fn restore_running_cluster(drill: &mut Drill) -> Result<String> {
    // Clients are not told the seqs of their commits. So they are paused: the state then has exactly the commits that
    // were acknowledged so far.
    let master = drill.site.wait_for_master_host()?;
    drill.clients.pause_and_wait(&drill.site.runner)?;
    let own_seq = |status: &Status| status.own_node().map(|node| node.seq);
    let seq = drill.site.wait_for("the number of the last commit", (master, ""), own_seq)?;
    let restored_state_time = monotonic_now_ns();
    drill.spread_clients_over_nodes()?;
    drill.let_clients_commit_for(drill.scale.work_time_between_steps)?;
    drill.verify_data_on_all_nodes()?;
    let command_start_time = monotonic_now_ns();
    drill.run_line(format!("packmaster ctl restore --at-seq {seq} --yes"))?;
    let command_end_time = monotonic_now_ns();
    let restore = RecordedRestore { restored_state_time, command_start_time, command_end_time };
    drill.clients.record_restore(restore);
    Ok(format!(
        "The drill paused the clients briefly, to record the state after transaction {seq}. {:.1} s later the running \
         cluster was told to restore that state. The clients stayed connected and kept working. Exactly the commits \
         between that state and the restore are gone.",
        (command_start_time - restored_state_time) as f64 / 1e9
    ))
}

pub fn lose_hosts_and_restore(drill: &mut Drill) -> Result<String> {
    drill.let_clients_commit_for(drill.scale.work_time_between_steps)?;
    let safe_until = archive::wait_until_archived(&mut drill.site, drill.clients.checked_until_ns)?;
    drill.site.terminate_nodes("KILL", &Vec::from_iter(drill.site.host_indexes()))?;
    let behind = (monotonic_now_ns() - safe_until) as f64 / 1e9;
    drill.site.kill_proxy();
    drill.clients.allow_lost_commits_since(safe_until);
    for host in drill.site.host_indexes() {
        let dir = drill.site.host_dir(host);
        drill.run_line(format!("rm -r {dir}/data {dir}/data.old {dir}/tls"))?;
    }
    drill.run_line("rm -r certs backup.durus")?;
    drill.site.runner.set_environment_variable("PACKMASTER_TLS", "");

    let options = format!("--restore {}", drill.archive_locations.place());
    let node = drill.site.start_cluster_with_serve(&options)?;
    let status = drill.site.wait_until_healthy()?;
    ensure!(status.backups.archive.is_none(), "the new cluster writes to the old one's archive");
    drill.run_line(format!("packmaster invite {node} --proxy --advertise 127.0.0.1 >token"))?;
    drill.site.start_proxy("--join token --data app")?;
    Ok(format!(
        "All nodes were destroyed with their disks, certificates and backups. One command on a new host created a \
         cluster from the archive, which was updated every {ARCHIVE_INTERVAL_S} s and was at most {behind:.1} s \
         behind. The new cluster has all older commits. A new proxy was invited, and the clients connected again."
    ))
}
