//! Names that lead elsewhere than a process assumes: a deleted socket, a switched link, and `localhost`.

use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE};

fn commit(hosts: &Hosts, host: usize, address: &str) {
    let script = format!(
        "from durus.client_storage import ClientStorage as S; from durus.connection import Connection as C; \
         c = C(S({address})); c.get_root()['n'] = 1; c.commit()"
    );
    wait::until_ok("a commit", || hosts.attempt(host, &format!("python -c \"{script}\"")));
}

#[test]
fn a_deleted_socket_is_created_again_or_its_node_is_not_ready() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, "mkdir run");
    let _node = hosts.start(0, "packmaster serve --file site.durus --address \"$PWD/run/s\"");
    hosts.wait_healthy(0, 1);
    let join = hosts.type_in(0, "packmaster invite --proxy");
    let _proxy = hosts.start(APP, &format!("{join} --listen \"$PWD/s\""));
    for (host, socket) in [(0, "run/s"), (APP, "s")] {
        commit(&hosts, host, &format!("address='{socket}'"));
        hosts.type_in(host, &format!("rm {socket}"));
        commit(&hosts, host, &format!("address='{socket}'"));
    }

    let ready =
        "python -c \"import urllib.request as r; r.urlopen('http://127.0.0.1:4972/ready')\"";
    hosts.type_in(0, &format!("{ready}; rm -r run"));
    hosts.wait_until(0, "the problem", |it| it.problems.iter().any(|it| it.code == "socket_lost"));
    hosts.refuses(0, ready, "503");
    hosts.type_in(0, "mkdir run");
    commit(&hosts, 0, "address='run/s'");
    wait::until_ok("readiness", || hosts.attempt(0, ready));
}

#[test]
fn a_reload_follows_a_switched_link_or_fails() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    // Bytes at the end of a program do not disturb it.
    hosts.type_in(
        APP,
        "for n in 1 2 3; do mkdir $n; cp \"$(command -v packmaster)\" $n; echo $n >>$n/packmaster; done
         ln -s 1 current",
    );
    let join = hosts.type_in(0, "packmaster invite --proxy");
    let proxy = hosts.start(APP, &format!("current/{join}"));
    proxy.wait_for_text("following a node");
    let writers = hosts.writers(APP, "app");
    hosts.type_in(APP, "ln -sfn 2 current; rm -r 1; current/packmaster proxy reload");
    hosts.refuses(APP, "3/packmaster proxy reload", "program");
    writers.wait_for_commits();
    hosts.check_undisturbed(writers, 0);
}

#[test]
fn a_name_with_an_ipv6_address_admits_stock_clients() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, "printf '::1 localhost\\n127.0.0.1 localhost\\n' >hosts");
    let serve = format!("mount --bind hosts /etc/hosts; exec {SERVE} --host localhost");
    let _node = hosts.start(0, &format!("unshare --mount sh -ec '{serve}'"));
    commit(&hosts, 0, "host='127.0.0.1'");
}
