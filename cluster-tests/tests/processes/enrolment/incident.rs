//! The operator sees who has done something, and takes it back.

use std::fs;

use cluster_tests::wait;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::hosts::{APP, Hosts};
use super::right_database::after;

/// Runs its arguments, each in a transaction. With `LABEL`, it uses the module.
const CLIENT: &str = "import os, sys
from durus.client_storage import ClientStorage
from durus.connection import Connection
from durus.persistent_dict import PersistentDict as Dict
if 'LABEL' in os.environ:
    import packmaster
    c = Connection(packmaster.ClientStorage(label=os.environ['LABEL'], port=2972))
else:
    c = Connection(ClientStorage())
for line in sys.argv[1:]:
    c.abort()
    exec(line, {'root': c.get_root(), 'Dict': Dict, 'c': c, 'os': os})
    c.commit()
";
const MODULE: &str = concat!(
    "PYTHONDONTWRITEBYTECODE=1 PYTHONPATH='",
    env!("CARGO_MANIFEST_DIR"),
    "/../deploy/python'"
);

fn install_clients(hosts: &Hosts, host: usize) {
    ["shop.py", "bad.py"]
        .iter()
        .for_each(|name| fs::write(hosts.path(host, name), CLIENT).unwrap());
}

fn json(hosts: &Hosts, host: usize, words: &str) -> Value {
    serde_json::from_str(&hosts.type_in(host, &format!("packmaster {words} --json"))).unwrap()
}

fn authors(hosts: &Hosts, host: usize) -> Vec<String> {
    let listed = json(hosts, host, "ctl history --commits");
    let commits = listed["commits"].as_array().unwrap().iter();
    commits.map(|commit| commit["client"].as_str().unwrap_or("?").to_owned()).collect()
}

#[test]
fn a_bad_worker_is_found_and_undone_past_a_conflict_and_a_failover() {
    let Some(mut hosts) = Hosts::new() else { return };
    let nodes = hosts.three_nodes();
    let _proxy = hosts.proxy(0);
    install_clients(&hosts, APP);
    let state = "python shop.py 'print({name: dict(it) for name, it in root.items()})'";
    hosts.type_in(
        APP,
        &format!(
            r#"python shop.py 'root.update((name, Dict(n=1)) for name in "abco")'
            python bad.py 'root["a"]["n"] = 0' 'root["b"]["n"] = 0'
            python shop.py 'root["o"]["n"] = 2'
            {MODULE} LABEL='v2 <ü>' python bad.py 'root["a"]["new"] = Dict()' 'root["c"]["n"] = 0'
            python shop.py 'root["b"]["n"] = 5'"#
        ),
    );
    let master = hosts.wait_healthy(0, 3).master.unwrap();
    let master = master[1..].parse::<usize>().unwrap() - 1;
    kill_process(Pid::from_raw(nodes[master].pid() as i32).unwrap(), Signal::KILL).unwrap();
    let host = (master + 1) % 3;
    hosts.type_in(APP, r#"python shop.py 'root["o"]["n"] = 3'"#);

    // The first client has also created the root.
    let all = authors(&hosts, host);
    let names = &all[1..];
    let programs = ["shop", "bad", "bad", "shop", "bad", "bad", "shop", "shop"];
    let is_named = |(name, program): (&String, &str)| {
        name.contains(", process ") && name.contains(&format!("({program}.py) at proxy "))
    };
    assert!(names.len() == 8 && names.iter().zip(programs).all(is_named), "{names:#?}");
    assert!(names[4].starts_with("\"v2 <ü>\" 127.0.0.1:"), "{names:#?}");
    let by_label = json(&hosts, host, "ctl undo --since 1h --client '<ü>' --dry-run");
    assert_eq!(by_label["seqs"].as_array().unwrap().len(), 2);
    hosts.refuses(host, "packmaster ctl undo --since 1h --client bad", "(bad.py)");

    let refusal =
        hosts.refuses(host, "packmaster ctl undo --since 1h --client bad.py", "was changed by seq");
    assert!(after(&refusal, "was changed by seq").ends_with(&names[6]), "{refusal}");
    assert_eq!(authors(&hosts, host), all);
    let others = after(&refusal, "only the other 3:\n");
    hosts.type_in(host, others);
    assert_eq!(
        hosts.type_in(APP, state),
        "{'a': {'n': 1}, 'b': {'n': 5}, 'c': {'n': 1}, 'o': {'n': 3}}"
    );
    hosts.refuses(host, others, ", undo by ");
    let decision =
        json(&hosts, host, "ctl history")["decisions"].as_array().unwrap().last().cloned().unwrap();
    assert!(
        decision["what"] == "undo" && decision["asked_by"].as_str().unwrap().contains("(uid "),
        "{decision}"
    );

    // A range leaves the undo out.
    let listed = json(&hosts, host, "ctl history --commits");
    let [order, undo] = [8, 9].map(|nth| &listed["commits"][nth]["seq"]);
    assert_eq!(
        json(&hosts, host, &format!("ctl undo {order}-{undo}"))["seqs"],
        Value::from([order.clone()])
    );
}

#[test]
fn authors_outlast_a_restart_and_unknown_ones_prevent_a_selection_by_client() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    install_clients(&hosts, 0);
    hosts.type_in(0, "python bad.py 'root[1] = 1'");
    node.stop();
    let node = hosts.serve();
    assert!(authors(&hosts, 0).iter().all(|name| name.ends_with("(bad.py) on n1")));
    node.stop();
    hosts.type_in(0, "rm */authors");
    let _node = hosts.serve();
    hosts.type_in(0, "python bad.py 'root[2] = 2'");
    let refusal =
        hosts.refuses(0, "packmaster ctl undo --since 1h --client bad.py", "knows the client of");
    let known = after(&refusal, "It is known for ").split('.').next().unwrap();
    hosts
        .type_in(0, &format!("packmaster ctl undo {known} --client bad.py --class PersistentDict"));
    assert_eq!(hosts.type_in(0, "python shop.py 'print(dict(root))'"), "{1: 1}");
}

#[test]
fn top_names_the_writer_behind_a_proxy_also_after_its_reload() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    let _proxy = hosts.proxy(0);
    install_clients(&hosts, APP);
    let line =
        format!("env {MODULE} LABEL=busy python bad.py 'while True: root[1] = 1; c.commit()'");
    let writer = hosts.start(APP, &line);
    for command in [":", "packmaster proxy reload"] {
        hosts.type_in(APP, command);
        let top = wait::until_ok("the writer", || {
            let top = hosts.type_in(0, "packmaster ctl top --for 1s");
            if top.contains("\"busy\"") { Ok(top) } else { Err(top) }
        });
        let row = after(&top, "\"busy\" ");
        assert!(row.contains(&format!("process {} ", writer.pid())), "{top}");
        assert_eq!(row.matches("at proxy").count(), 1, "{top}");
    }
}

#[test]
fn a_slow_commit_leaves_one_line_and_is_on_every_page() {
    let Some(mut hosts) = Hosts::new() else { return };
    let nodes = hosts.three_nodes();
    hosts.type_in(0, "packmaster ctl promote n1 || true");
    let _proxy = hosts.proxy(0);
    install_clients(&hosts, APP);
    let page = "python -c \"import urllib.request as it; print(it.urlopen('http://127.0.0.1:4972/').read().decode())\"";
    let slowest_ms = |host| {
        let page = hosts.type_in(host, page);
        page.split_once("slowest <b>")
            .map(|(_, rest)| rest.split(' ').next().unwrap().parse::<f64>().unwrap())
    };
    wait::until_ok("a commit on every page", || {
        hosts.type_in(APP, "python shop.py 'root[1] = 1'");
        (0..3).all(|host| slowest_ms(host).is_some()).then_some(()).ok_or_else(String::new)
    });
    // Both slaves stand still from just before the commit's data is sent.
    let slaves = format!("{} {}", nodes[1].pid(), nodes[2].pid());
    let slow = format!(
        "python bad.py 'import durus.client_storage as it
root[2] = 2; write = it.write_int4_str
def stop_and_write(*arguments):
    os.system(\"kill -STOP {slaves}; (sleep 2; kill -CONT {slaves}) &\"); write(*arguments)
it.write_int4_str = stop_and_write'"
    );
    hosts.type_in(APP, &slow);
    let line = wait::until_ok("the line", || {
        let log = hosts.type_in(0, "packmaster ctl log --lines 1000");
        let lines = Vec::from_iter(
            log.lines().filter(|it| it.contains("slow commit") && it.contains("(bad.py)")),
        );
        if let [line] = lines[..] { Ok(line.to_owned()) } else { Err(log.clone()) }
    });
    let number = |key: &str| after(&line, key).split(' ').next().unwrap().parse::<f64>().unwrap();
    assert!(number(" quorum_ms=") >= 1000.0 && number(" bytes=") > 0.0, "{line}");
    for host in 0..3 {
        wait::until_ok("the page", || {
            let shown = slowest_ms(host);
            (shown >= Some(number(" took_ms=") - 50.0))
                .then_some(())
                .ok_or(format!("{shown:?}, {line}"))
        });
    }
}

#[test]
fn a_proxy_that_reaches_one_node_fails_the_check_until_the_firewall_opens() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = hosts.three_nodes();
    let _proxy = hosts.proxy(0);
    hosts.net.cut_off(APP, &[1, 2]);
    let status = hosts.wait_until(2, "the problem", |status| {
        status.problems.iter().any(|problem| problem.code == "proxy_reaches_one_node")
    });
    assert_eq!(status.proxies.connected[0].reaches, ["n1"]);
    let line = hosts.refuses(2, "packmaster status --check", "reaches only n1");
    assert!(!line.contains("survives one"), "{line}");
    let seen = hosts.type_in(APP, "packmaster proxy status");
    assert_eq!(seen.matches(": ready").count(), 1, "{seen}");
    hosts.net.heal();
    wait::until_ok("the check", || hosts.attempt(2, "packmaster status --check"));
}
