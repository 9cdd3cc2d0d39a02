//! The file that `serve` has imported stops being a database.

use cluster_tests::wait;

use super::hosts::{Hosts, SERVE};
use super::right_database::{after, get, set, start};
use super::staging::{wait_for_check, wait_for_problem};

/// The node is stopped. Its value is `order`, and that of the original `stock`.
fn after_a_move() -> Option<Hosts> {
    let mut hosts = Hosts::new()?;
    hosts.type_in(0, &format!("{}; cp site.durus saved", set("site.durus", "'stock'")));
    let node = start(&mut hosts, 0, SERVE);
    hosts.type_in(0, &set("2972", "'order'"));
    node.stop();
    Some(hosts)
}

#[test]
fn every_tool_fails_on_the_old_path_and_the_original_keeps_its_bytes() {
    let Some(mut hosts) = after_a_move() else { return };
    let stock = "python -m durus -s --file site.durus";
    for line in ["cp site.durus copy", "cp saved site.durus", &get("site.durus"), stock] {
        hosts.attempt(0, line).expect_err(line);
    }
    assert_eq!(hosts.type_in(0, "readlink site.durus"), "moved-to-packmaster/see-site.packmaster");
    hosts.type_in(0, "rm site.durus; touch site.durus");
    start(&mut hosts, 0, SERVE).stop();
    hosts.type_in(0, "test -L site.durus; cmp saved site.durus.before-packmaster");
    hosts.refuses(0, "packmaster serve --file site.durus.before-packmaster", "To serve it: ");

    for (file, value) in
        [("site.durus", "order"), ("site.durus.before-packmaster", "stock"), ("saved", "stock")]
    {
        let _server = hosts.start(0, &format!("packmaster serve --readonly --file {file}"));
        assert_eq!(wait::until_ok(file, || hosts.attempt(0, &get("2972"))), value);
    }
    hosts.type_in(0, "test ! -L saved");
}

#[test]
fn a_database_in_place_of_the_link_stops_the_start_until_one_is_kept() {
    for (choice, value) in [("the node's data: ", "order"), ("`packmaster serve` after: ", "later")]
    {
        let Some(mut hosts) = after_a_move() else { return };
        hosts.type_in(
            0,
            &format!("rm site.durus; cp saved site.durus; {}", set("site.durus", "'later'")),
        );
        for line in ["packmaster join", "packmaster node --config site.packmaster/packmaster.toml"]
        {
            hosts.refuses(0, line, "a database has appeared");
        }
        hosts.type_in(0, after(&hosts.refuses(0, SERVE, "a database has appeared"), choice));
        let _node = start(&mut hosts, 0, SERVE);
        assert_eq!(hosts.type_in(0, &get("2972")), value);
        hosts.type_in(0, "test -L site.durus; cmp saved site.durus.before-packmaster");
        wait_for_check(&hosts, ".");
    }
}

#[test]
fn a_database_at_the_path_of_a_member_or_of_an_empty_beginning_is_a_problem() {
    let Some(mut hosts) = Hosts::new() else { return };
    let first = hosts.serve();
    hosts.type_in(0, &set("site.durus", "'stray'"));
    wait_for_problem(&hosts, ".", "NOT in the cluster");
    let _second = hosts.join(0, 1);
    first.stop();
    let _first = hosts.serve();
    hosts.refuses(0, "packmaster status --check", "NOT in the cluster");
    let (_, advice) = wait_for_problem(&hosts, ".", "NOT in the cluster");
    hosts.type_in(0, &advice);
    hosts.wait_until(0, "no problem", |status| {
        status.problems.iter().all(|it| it.code != "original_file_used")
    });
}

#[test]
fn the_file_is_imported_again_only_after_the_printed_command() {
    let Some(mut hosts) = after_a_move() else { return };
    hosts.type_in(0, "mv site.packmaster unmounted");
    for change in [":", "mv site.durus link", "cp saved site.durus"] {
        hosts.type_in(0, change);
        for options in ["", "--data other", "--data other --port 2980", "--readonly"] {
            hosts.refuses(
                0,
                &format!("packmaster serve --file site.durus {options}"),
                "mount its disk",
            );
        }
    }
    hosts.type_in(0, "mv link site.durus");
    hosts.type_in(0, after(&hosts.refuses(0, SERVE, "mount its disk"), "of that database: "));
    let _node = start(&mut hosts, 0, SERVE);
    assert_eq!(hosts.type_in(0, &get("2972")), "stock");
}

#[test]
fn a_file_that_is_a_mount_point_stays_and_is_watched() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, &format!("{}; touch site.durus", set("volume", "'stock'")));
    let node = start(
        &mut hosts,
        0,
        &format!("unshare --mount sh -ec 'mount --bind volume site.durus; exec {SERVE}'"),
    );
    node.wait_for_text("cannot be renamed");
    wait_for_check(&hosts, ".");
    hosts.type_in(0, &format!("{}; ! ls *.before-* *.new-link", set("volume", "'refund'")));
    wait_for_problem(&hosts, ".", "NOT in the cluster");
}

#[test]
fn a_deployment_switches_and_deletes_its_links_under_a_running_node() {
    for (link, options) in [("site.durus", ""), ("data", "--data data"), ("var", "--data var/data")]
    {
        let Some(mut hosts) = Hosts::new() else { return };
        hosts.type_in(
            0,
            &format!(
                "mkdir -m 700 shared shared/{{data,var}}; {}",
                set("shared/site.durus", "'stock'")
            ),
        );
        let deploy = |n| {
            format!(
                "mkdir {n}; ln -sf ../shared/{{{link},site.durus}} {n} || :; ln -sfn {n} current; rm -rf {}",
                n - 1
            )
        };
        let line = format!(
            "packmaster serve --file current/site.durus {}",
            options.replace("--data ", "--data current/")
        );
        hosts.type_in(0, &deploy(1));
        let node = start(&mut hosts, 0, &line);
        hosts.type_in(
            0,
            &format!(
                "{}; {}; cd current; packmaster ctl pack --wait",
                deploy(2),
                set("2972", "'order'")
            ),
        );
        node.stop();
        hosts.type_in(0, &deploy(3));
        let _node = start(&mut hosts, 0, &line);
        assert_eq!(hosts.type_in(0, &get("2972")), "order");
        hosts.refuses(0, "cp current/site.durus copy", "No such file");
    }
}

#[test]
fn neither_a_new_release_nor_a_wrong_directory_gets_an_empty_database() {
    for line in [
        "packmaster serve --file current/site.durus",
        "sh -c 'cd current; exec packmaster serve --file site.durus'",
    ] {
        let Some(mut hosts) = Hosts::new() else { return };
        hosts.type_in(0, "mkdir -p releases/{1/logs,2}; ln -s releases/1 current");
        let node = start(&mut hosts, 0, line);
        hosts.type_in(0, &set("2972", "'order'"));
        node.stop();
        hosts.refuses(
            0,
            &format!("cd releases/1/logs; {SERVE}"),
            "has a database site on that port",
        );
        hosts.type_in(0, "ln -sfn releases/2 current");
        let printed = hosts.refuses(0, line, "releases/1/site.packmaster");
        let _node = start(&mut hosts, 0, after(&printed, "To serve it: "));
        assert_eq!(hosts.type_in(0, &get("2972")), "order");
    }
}
