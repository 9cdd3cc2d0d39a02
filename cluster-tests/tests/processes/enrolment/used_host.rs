//! On a host with a past, all commands in one place mean the same node, and none falls back to another cluster.

use super::hosts::{Hosts, Terminal};
use super::right_database::{after, as_nobody, get, set, start};

const COMMANDS: [&str; 7] =
    ["status", "ctl pause", "invite", "leave", "serve --stop", "service --print", "join"];

/// Serves shop/data.durus from disk/shop on port 2980, and blog/data.durus on the default port.
fn shop_and_blog(hosts: &mut Hosts) -> [Terminal; 2] {
    let nodes = [("shop", "--data disk/shop --port 2980"), ("blog", "")].map(|(name, options)| {
        let file = format!("{name}/data.durus");
        hosts.type_in(0, &format!("mkdir {name}; {}", set(&file, &format!("'{name}'"))));
        hosts.start(0, &format!("packmaster serve --file {file} {options}"))
    });
    nodes.iter().for_each(|node| node.wait_for_text("serving as master"));
    nodes
}

#[test]
fn beside_a_file_every_command_means_its_node_in_any_state() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [mut shop, _blog] = shop_and_blog(&mut hosts);
    for command in ["leave", "join", "service --print", "serve --stop"] {
        let printed = hosts.refuses(0, &format!("packmaster {command}"), "name one of these");
        assert!(printed.contains("disk/shop") && printed.contains("blog/data"), "{printed}");
    }
    hosts.type_in(0, "cd shop; packmaster serve --stop");
    assert!(shop.wait_ended().success());
    for place in ["shop", "disk", "disk/shop/tls"] {
        let stopped = hosts.type_in(0, &format!("env -C {place} packmaster serve --stop"));
        assert!(stopped.contains("does not run") && stopped.contains("disk/shop"), "{stopped}");
        for command in ["status", "invite"] {
            hosts.refuses(0, &format!("env -C {place} packmaster {command}"), "does not run");
        }
        let unit = hosts.type_in(0, &format!("cd {place}; packmaster service --print"));
        assert!(unit.contains("disk/shop"), "{unit}");
    }
    let mut shop = start(&mut hosts, 0, "env -C shop packmaster join");
    hosts.type_in(0, "packmaster serve --stop --file shop/data.durus");
    assert!(shop.wait_ended().success());

    hosts.type_in(0, "mv disk unmounted");
    for command in COMMANDS {
        hosts.refuses(0, &format!("env -C shop packmaster {command}"), "mount its disk");
    }
    hosts.type_in(0, "mv unmounted disk; cd shop; packmaster leave stock.durus");
    assert_eq!(hosts.type_in(0, &get("shop/stock.durus")), "shop");
    assert!(hosts.type_in(0, "cd shop; packmaster serve --stop").contains("disk/shop"));
    for command in COMMANDS.into_iter().filter(|command| *command != "serve --stop") {
        hosts.attempt(0, &format!("cd shop; packmaster {command}")).expect_err(command);
    }
    // Where nothing points to a cluster, the only one is found. A port names it anywhere.
    assert!(!hosts.wait_healthy(0, 1).paused);
    assert_eq!(hosts.type_in(0, &get("2972")), "blog");
    hosts.type_in(0, "cd shop; packmaster serve --stop --port 2972");
}

#[test]
fn a_stopped_database_is_not_replaced_by_its_copy_or_by_the_heir_of_its_ports() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, "mkdir -p shop/logs blog copies");
    start(&mut hosts, 0, "packmaster serve --file shop/shop.durus").stop();
    let _blog = start(&mut hosts, 0, "packmaster serve --file blog/blog.durus");
    hosts.refuses(0, "env -C shop/logs packmaster leave", "name one of these");
    hosts.refuses(0, "env -C shop/logs packmaster status", "several clusters");
    let pause =
        |name| format!("packmaster ctl pause --config {name}/{name}.packmaster/packmaster.toml");
    hosts.refuses(0, &pause("shop"), "shop.packmaster");
    assert!(!hosts.wait_healthy(0, 1).paused);
    hosts.type_in(0, &pause("blog"));
    hosts.type_in(0, "cp -a shop/shop.packmaster copies");
    for command in ["status", "leave"] {
        hosts.refuses(0, &format!("env -C copies packmaster {command}"), "was moved or copied");
    }
}

#[test]
fn a_new_database_avoids_the_ports_of_stopped_ones_and_keeps_its_own() {
    let Some(mut hosts) = Hosts::new() else { return };
    let serve = |file| format!("env XDG_CONFIG_HOME=\"$PWD\" packmaster serve --file {file}");
    hosts.type_in(0, "mkdir -p far systemd/user");
    for (file, port) in [("shop.durus", "2972"), ("blog.durus", "2973")] {
        let node = start(&mut hosts, 0, &serve(file));
        hosts.type_in(0, &set(port, port));
        node.stop();
    }
    hosts.type_in(
        0,
        "packmaster service --print shop.packmaster >systemd/user/packmaster-shop.service",
    );
    hosts.type_in(0, "mv shop.packmaster unmounted");
    hosts.refuses(0, &serve("far/wiki.durus"), "Add --port");
    let _blog = start(&mut hosts, 0, &serve("blog.durus"));
    assert_eq!(hosts.type_in(0, &get("2973")), "2973");
    hosts.type_in(0, "mv unmounted shop.packmaster");
    start(&mut hosts, 0, &serve("far/wiki.durus")).wait_for_text("gets port 2974");
    let join = hosts.type_in(0, "packmaster invite --proxy --data blog.packmaster");
    hosts.start(0, &join).wait_for_text("connect to 127.0.0.1:2990");
}

#[test]
fn a_stopped_service_a_closed_directory_and_a_certificate_are_not_passed_over() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [shop, _blog] = shop_and_blog(&mut hosts);
    let join = hosts.type_in(0, "mkdir ann; cd shop; packmaster invite --role admin --name ann");
    let backup = format!("packmaster ctl backup copy.durus >&2; {}", get("copy.durus"));
    assert_eq!(hosts.type_in(0, &format!("cd ann; {join} >&2; {backup}")), "shop");
    shop.stop();
    hosts.refuses(0, "env -C ann packmaster status", "only the certificate of ann");

    hosts.type_in(0, "mkdir -p systemd/user");
    hosts.type_in(0, "packmaster service --print disk/shop >systemd/user/packmaster-shop.service");
    let program = "env XDG_CONFIG_HOME=\"$PWD\" packmaster";
    hosts.refuses(0, &format!("{program} leave"), "name one of these");
    let printed = hosts.refuses(0, &format!("{program} status"), "several clusters");
    hosts.type_in(0, &format!("{program} status {}", after(&printed, "or add:\n")));

    let Some(nobody) = as_nobody(&hosts) else { return };
    hosts.type_in(0, "chmod 755 shop; chmod 644 shop/*.durus.*; mv program shop");
    for command in COMMANDS {
        hosts.refuses(0, &format!("env -C shop {nobody} {command}"), "permission denied");
    }
}

#[test]
fn a_ready_proxy_of_another_cluster_does_not_stand_in_for_a_stopped_one() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [shop, _blog] = shop_and_blog(&mut hosts);
    let [proxy, _other] = ["shop", "blog"].map(|name| {
        let join =
            hosts.type_in(0, &format!("mkdir {name}-app; cd {name}; packmaster invite --proxy"));
        let proxy = hosts.start(0, &format!("env -C {name}-app {join} --listen @{name}"));
        proxy.wait_for_text("Ready: ");
        proxy
    });
    let printed =
        hosts.type_in(0, "cd shop-app; packmaster proxy reload 2>&1; packmaster proxy status");
    assert_eq!(printed.matches("is reloaded").count(), 2, "{printed}");
    let backup =
        format!("cd shop-app; packmaster ctl backup copy.durus >&2; {}", get("copy.durus"));
    assert_eq!(hosts.type_in(0, &backup), "shop");
    proxy.stop();
    shop.stop();
    for command in ["status", "proxy status", "invite", "leave", "serve --stop"] {
        hosts.refuses(
            0,
            &format!("env -C shop-app packmaster {command}"),
            "proxy1 of data does not run",
        );
    }
}

#[test]
fn a_node_that_is_configured_by_hand_is_meant_beside_its_directory() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _other = hosts.serve();
    hosts.type_in(
        0,
        "mkdir hand; cd hand; packmaster config single --file old.durus --port 2980 >old.toml",
    );
    let node = start(&mut hosts, 0, "packmaster node --config hand/old.toml");
    let status = hosts.type_in(0, "cd hand; packmaster status --json");
    assert!(status.contains("127.0.0.1:2980"), "{status}");
    node.stop();
    for command in COMMANDS {
        hosts.refuses(0, &format!("env -C hand packmaster {command}"), "configured by hand");
    }
}
