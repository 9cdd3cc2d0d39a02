//! The texts of the playground.

use std::env;
use std::ffi::OsStr;
use std::path::Path;

use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::quoted;
use serde_json::json;

use super::nodes::{CLUSTER_NAME, Node, NodePlan};

/// The line that scripts wait for.
pub fn cluster_ready_json(nodes: &[Node]) -> String {
    let nodes: Vec<_> = nodes.iter().map(|node| node_json(&node.plan, node.pid())).collect();
    json!({"cluster": CLUSTER_NAME, "nodes": nodes}).to_string()
}

fn node_json(plan: &NodePlan, pid: u32) -> serde_json::Value {
    json!({
        "name": plan.name, "durus": plan.client_address, "peer": plan.peer, "http": plan.http_address, "pid": pid,
        "data": plan.data_dir.display().to_string()
    })
}

/// The nodes, how to connect, and what to try next.
pub fn welcome_message(nodes: &[Node], status: &Status, kept: bool, tls: bool) -> String {
    let present = nodes.iter().filter(|node| !node.is_removed_from_cluster);
    let processes: Vec<(&NodePlan, u32)> = present.map(|node| (&node.plan, node.pid())).collect();
    let mut text = getting_started_text(&processes, status, kept);
    if tls {
        text.push_str(
            "\nThe peer ports use TLS. ctl finds its certificate by itself, as long as the same user runs it on this \
             machine.\n",
        );
    }
    text
}

/// The welcome text for `--chaos`. It gives little advice, since process ids and the master change too soon.
pub fn chaos_welcome_message(nodes: &[Node], status: &Status) -> String {
    let processes: Vec<(&NodePlan, u32)> =
        nodes.iter().map(|node| (&node.plan, node.pid())).collect();
    let node = ctl_node_option(&processes);
    format!(
        "{}\nWatch it with: packmaster ctl {node}status --watch\nCtrl-C counts the commits a last time, and stops all \
         nodes.\n",
        node_list_text(&processes, status)
    )
}

fn node_list_text(nodes: &[(&NodePlan, u32)], status: &Status) -> String {
    let master = status.master.as_deref().unwrap_or("nobody");
    let mut out = format!("A cluster of {} is up; {master} is master.\n\n", nodes.len());
    for (plan, pid) in nodes {
        let NodePlan { name, client_address: durus, http_address: http, .. } = plan;
        let data = plan.data_dir.display();
        out += &format!("  {name}  durus {durus}  http://{http}/  pid {pid}  {data}\n");
    }
    if cfg!(debug_assertions) {
        out.push_str("\nThis is a debug build, which is not for measurements. For those, build with --release.\n");
    }
    out
}

fn getting_started_text(nodes: &[(&NodePlan, u32)], status: &Status, kept: bool) -> String {
    let mut out = node_list_text(nodes, status);
    let (host, port) = nodes[0].0.client_address.split_once(':').expect("we made it");
    out.push_str(&format!(
        "
Install Durus. That needs Python's headers (on Debian: apt install python3-dev):

  python3 -m venv venv && venv/bin/pip install Durus

Then run this in venv/bin/python. Every node serves every client:

  from durus.client_storage import ClientStorage
  from durus.connection import Connection
  connection = Connection(ClientStorage(address=(\"{host}\", {port})))
  root = connection.get_root()
  root[\"greeting\"] = \"hello\"
  connection.commit()

Try next, in another terminal:

"
    ));
    if let Ok(program) = env::current_exe() {
        out.extend(export_path_line(&program, &env::var_os("PATH").unwrap_or_default()));
    }
    out.push_str(&suggested_commands_text(nodes, status));
    if !kept {
        out.push_str("\nThe data is deleted when the playground exits; --data DIR keeps it. ");
    }
    out.push_str("\nCtrl-C stops all nodes.\n");
    out
}

/// The command after which `packmaster` means this program, if it does not yet. That is so after `cargo run`.
fn export_path_line(program: &Path, search_path: &OsStr) -> Option<String> {
    let first = env::split_paths(search_path)
        .map(|dir| dir.join("packmaster"))
        .find(|candidate| candidate.is_file());
    let is_found =
        first.is_some_and(|first| first.canonicalize().is_ok_and(|real| real == program));
    if is_found || !program.ends_with("packmaster") {
        return None;
    }
    Some(format!("  export PATH={}:\"$PATH\"\n", quoted(&program.parent()?.to_string_lossy())))
}

/// Without this option, `ctl` would prefer a real database of this host to the playground.
fn ctl_node_option(nodes: &[(&NodePlan, u32)]) -> String {
    let peers: Vec<&str> = nodes.iter().map(|(plan, _)| plan.peer.as_str()).collect();
    format!("--node {} ", peers.join(","))
}

/// Each command works alone, and after those before it. So the lost disk, which needs a repair, comes last.
fn suggested_commands_text(nodes: &[(&NodePlan, u32)], status: &Status) -> String {
    let node = ctl_node_option(nodes);
    let mut tries = vec![
        (format!("packmaster ctl {node}status --watch"), "show the cluster, every second"),
        (format!("packmaster ctl {node}pack --wait"), "remove garbage while clients continue"),
        (format!("packmaster ctl {node}history"), "show what was decided, and why"),
    ];
    let is_master = |plan: &NodePlan| status.master.as_ref() == Some(&plan.name);
    let master = nodes.iter().find(|(plan, _)| is_master(plan));
    // The last slave, since another one may become master after the `kill` in the line above.
    let slave = nodes.iter().rev().find(|(plan, _)| !is_master(plan));
    if let (Some((_, pid)), Some((plan, slave_pid))) = (master, slave) {
        let lose =
            format!("kill -9 {slave_pid}; rm -rf {}", quoted(&plan.data_dir.to_string_lossy()));
        tries.push((lose, "lose a slave's disk; the status then shows what to run"));
        let promote = format!("packmaster ctl {node}promote {}", plan.name);
        tries.insert(2, (promote, "make another node the master"));
        tries.insert(2, (format!("kill -9 {pid}"), "kill the master; another node takes over"));
    }
    tries.iter().map(|(command, what)| format!("  # {what}\n  {command}\n")).collect()
}

/// The part of a status that must change before another line is written outside a terminal.
pub fn status_change_key(status: &Status) -> String {
    let nodes: Vec<_> =
        status.nodes.iter().map(|node| (&node.name, node.answering, node.in_step)).collect();
    let generation = status.generation.as_ref().map(|generation| generation.number);
    let pack = status.pack.as_ref().map(|pack| &pack.phase);
    let Status { verdict, master, epoch, paused, .. } = status;
    format!("{verdict:?} {master:?} {epoch} {generation:?} {nodes:?} {paused} {pack:?}")
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::status::status;
    use packmaster_core::admin::view::ClusterView;

    use super::super::nodes::PlaygroundPlan;
    use super::*;

    fn welcome_text(port_base: u16, master: &str) -> String {
        let plan = PlaygroundPlan::new(3, port_base, Path::new("/play"), None).unwrap();
        let nodes: Vec<(&NodePlan, u32)> = plan.nodes.iter().zip(501..).collect();
        let mut status = status(&ClusterView::default());
        status.master = Some(master.to_owned());
        getting_started_text(&nodes, &status, false)
    }

    #[test]
    fn the_welcome_shows_how_to_connect_and_what_to_try() {
        let text = welcome_text(2972, "n2");
        for part in [
            "n2 is master",
            "n3  durus 127.0.0.1:2974  http://127.0.0.1:4974/  pid 503",
            "address=(\"127.0.0.1\", 2972)",
            "kill -9 502\n",
            " promote n3",
            "kill -9 503; rm -rf /play/n3\n",
            "packmaster ctl --node 127.0.0.1:3972,127.0.0.1:3973,127.0.0.1:3974 pack --wait",
        ] {
            assert!(text.contains(part), "{part} is missing in\n{text}");
        }
        assert_eq!(text.matches("packmaster ctl").count(), text.matches("ctl --node").count());
    }

    #[test]
    fn the_path_is_set_unless_it_leads_to_this_program() {
        let home = tempfile::tempdir().unwrap();
        let [own, other] = ["my build", "other"].map(|name| {
            let dir = home.path().canonicalize().unwrap().join(name);
            std::fs::create_dir(&dir).unwrap();
            std::fs::write(dir.join("packmaster"), "").unwrap();
            dir
        });
        let line = |dirs: &[&Path]| {
            export_path_line(&own.join("packmaster"), &env::join_paths(dirs).unwrap())
        };
        let export = format!("  export PATH='{}':\"$PATH\"\n", own.display());
        assert_eq!(line(&[home.path()]).as_ref(), Some(&export));
        assert_eq!(line(&[&other, &own]).as_ref(), Some(&export));
        assert_eq!(line(&[home.path(), &own, &other]), None);
    }

    #[test]
    fn the_commands_name_other_ports() {
        let text = welcome_text(12972, "n1");
        let wanted = "ctl --node 127.0.0.1:13972,127.0.0.1:13973,127.0.0.1:13974 promote n3";
        assert!(text.contains(wanted), "{text}");
    }

    #[test]
    fn the_json_line_has_the_promised_fields() {
        let plan = PlaygroundPlan::new(1, 2972, Path::new("/play"), None).unwrap();
        let json = node_json(&plan.nodes[0], 7);
        assert_eq!(
            json,
            json!({"name": "n1", "durus": "127.0.0.1:2972", "peer": "127.0.0.1:3972", "http": "127.0.0.1:4972",
                   "pid": 7, "data": "/play/n1"})
        );
    }

    #[test]
    fn new_transactions_alone_cause_no_line() {
        let mut current = status(&ClusterView::default());
        let before = status_change_key(&current);
        current.decisions += 1;
        assert_eq!(status_change_key(&current), before);
        current.epoch += 1;
        assert_ne!(status_change_key(&current), before);
    }
}
