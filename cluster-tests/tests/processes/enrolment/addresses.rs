//! Hosts that move, or that join with a wrong address.

use cluster_tests::wait;

use super::hosts::{APP, Hosts, SERVE};

#[test]
fn each_of_two_voters_moves_although_the_other_has_no_majority() {
    let Some(mut hosts) = Hosts::new() else { return };
    let peer = |hosts: &Hosts, host, port: u16| format!("{}:{port}", hosts.net.address(host));
    let first = hosts.start(0, &format!("{SERVE} --advertise {}", hosts.net.address(0)));
    hosts.wait_until(0, "its address", |status| {
        status.nodes[0].addresses.peer == peer(&hosts, 0, 3972)
    });
    let second = hosts.join(0, 1);
    let writers = hosts.writers(0, "w");

    second.stop();
    let _second = hosts.start(1, "packmaster join --peer 0.0.0.0:5000 --http 0.0.0.0:5001");
    hosts.wait_until(0, "the move", |status| {
        status.nodes[1].addresses.peer == peer(&hosts, 1, 5000)
    });
    writers.wait_for_commits();
    first.stop();
    let _first = hosts.start(0, &format!("{SERVE} --peer {}", peer(&hosts, 0, 5000)));
    hosts.wait_until(1, "the move", |status| {
        status.nodes[0].addresses.peer == peer(&hosts, 0, 5000)
    });
    writers.wait_for_commits();
    hosts.check(writers, 1, "--port=2972");

    let shown = hosts.type_in(0, "packmaster status --all");
    assert!(shown.contains(&format!("127.0.0.1:2972 on {}", hosts.net.address(1))), "{shown}");
    let page = hosts.type_in(
        1,
        "exec 3<>/dev/tcp/127.0.0.1/5001; printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3",
    );
    assert!(page.contains(" on ") && !page.contains("href=\"//127.0.0.1"), "{page}");
}

#[test]
fn a_member_that_returns_on_a_disk_from_before_its_move_is_no_duplicate() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, _second, third] = hosts.three_nodes();
    third.stop();
    hosts.type_in(2, "mkdir ../old; cp -a *.packmaster ../old");
    let third = hosts.start(2, "packmaster join --peer 0.0.0.0:5000");
    hosts.wait_until(0, "the move", |status| status.nodes[2].addresses.peer.ends_with(":5000"));
    hosts.wait_healthy(0, 3);
    third.stop();
    hosts.type_in(2, "rm -r *.packmaster; cp -a ../old/* .");
    let _third = hosts.start(2, "packmaster join");

    let advice = hosts.advice(0, "member set n3 --peer");
    let shown = hosts.type_in(0, "packmaster status");
    assert!(!shown.contains("duplicate_node"), "{shown}");
    hosts.type_in(0, &advice);
    hosts.wait_healthy(0, 3);
}

#[test]
fn a_host_that_cannot_be_reached_is_not_admitted_until_it_corrects_its_address() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _first = hosts.serve();
    let line = hosts.type_in(0, "packmaster invite");
    hosts.refuses(1, &format!("{line} --advertise db2 --peer 10.1.1.1:1"), "name different hosts");
    let wrong = hosts.start(1, &format!("{line} --advertise {}", hosts.net.address(APP)));
    wrong.wait_for_text("repeat the command with --advertise");
    assert_eq!(hosts.wait_healthy(0, 1).nodes.len(), 1);
    wrong.stop();
    let right = hosts.start(1, &format!("{line} --advertise {}", hosts.net.address(1)));
    right.wait_for_text("has joined");
}

#[test]
fn status_beside_a_proxy_shows_the_proxy() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (_first, proxy) = (hosts.serve(), hosts.proxy(0));
    let shown = wait::until_ok("a ready proxy", || hosts.attempt(APP, "packmaster status"));
    assert!(shown.starts_with("Ready: ") && shown.contains("proxy   proxy1,"), "{shown}");
    hosts.wait_until(0, "the name of the invitation", |status| {
        status.proxies.connected.iter().any(|proxy| proxy.name.starts_with("proxy1 ("))
    });
    proxy.stop();
    let advice = hosts.refuses(APP, "packmaster status", "proxy1 of site does not run");
    hosts
        .start(APP, advice.split_once("To start it: ").unwrap().1)
        .wait_for_text("following a node");
}

#[test]
fn status_in_the_directory_of_a_silent_node_is_not_about_a_proxy() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.serve();
    let line = hosts.type_in(0, "packmaster invite --proxy");
    let proxy = hosts.start(0, &format!("{line} --listen 127.0.0.1:2999"));
    proxy.wait_for_text("Ready: ");
    first.stop();
    let shown = hosts.refuses(0, "packmaster status", "does not run");
    assert!(!shown.contains("proxy"), "{shown}");
}

#[test]
fn all_nodes_move_at_once_and_the_last_one_finds_the_others_later() {
    let Some(mut hosts) = Hosts::new() else { return };
    let nodes = hosts.three_nodes_with_shipped_timing();
    wait::until_ok("the list of members", || {
        hosts.attempt(0, "grep '^join' site.packmaster/packmaster.toml")
    });
    drop(nodes);
    let mut moved = Vec::new();
    for host in 0..3 {
        hosts.type_in(host, "sed -i '/^join/s/:3972/:5000/g' */packmaster.toml");
        moved.push(hosts.start(host, "packmaster join --peer 0.0.0.0:5000"));
        if host > 0 {
            hosts.wait_until(0, "the new addresses", |status| {
                // Until n1 has applied its log, it knows only itself.
                status.nodes.get(..=host).is_some_and(|nodes| {
                    nodes.iter().all(|node| node.in_step && node.addresses.peer.ends_with(":5000"))
                })
            });
        }
    }
}

#[test]
fn a_copy_that_has_run_beside_its_member_does_not_take_its_place() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [first, second, third] = hosts.three_nodes_with_shipped_timing();
    third.stop();
    hosts.type_in(2, &format!("cp -a site-n3.packmaster '{}'", hosts.path(APP, "").display()));
    let third = hosts.start(2, "packmaster join");
    let before = hosts.wait_healthy(0, 3).nodes[2].addresses.peer.clone();
    // On another host, the copy has the path of its original.
    let join = format!("packmaster join --advertise {}", hosts.net.address(APP));
    let _copy = hosts.start(
        APP,
        &format!("unshare --mount sh -ec 'mount --bind . ../host?2; cd ../host?2; exec {join}'"),
    );
    let wait_for_announcements = |hosts: &Hosts, more| {
        let count = |node: &super::hosts::Terminal| {
            node.text().matches("a copy of a member has announced itself").count()
        };
        let wanted = [&first, &second].map(|node| count(node) + more);
        wait::until_ok("announcements", || {
            let now = [&first, &second].map(count);
            if now[0] >= wanted[0] && now[1] >= wanted[1] {
                Ok(())
            } else {
                Err(format!("{now:?}"))
            }
        });
        hosts.wait_until(0, "a status", |_| true)
    };
    wait_for_announcements(&hosts, 2);
    third.stop();
    assert_eq!(wait_for_announcements(&hosts, 2).nodes[2].addresses.peer, before);
}
