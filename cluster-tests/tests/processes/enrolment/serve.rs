//! `serve` in place of `durus -s`, and `leave`.

use std::fs;

use cluster_tests::wait;

use super::hosts::{APP, Hosts};
use crate::copies::archive_encrypted::{PUBLIC, SECRET};
use crate::operation::guides::block;

/// Adds a key through stock FileStorage.
pub const WRITE: &str = "python -c \"from durus.connection import Connection
c = Connection('site.durus'); c.root[len(c.root)] = 1; c.commit()\"";

#[test]
fn the_guide_leads_from_stock_durus_and_back_and_forth_again() {
    let Some(mut hosts) = Hosts::new() else { return };
    let lines = |after| {
        block("deploy/guides/install.md", after)
            .replace("/srv/", "")
            .replace("durus -s", "python -m durus -s")
    };
    hosts.type_in(0, &format!("{WRITE}; mv site.durus shop.durus"));
    let mut node = hosts.start(0, &lines("## From stock Durus"));
    node.wait_for_text("serving as master");
    assert!(!node.text().contains("was not clean"), "an import is no crash: {}", node.text());
    let writers = hosts.writers(0, "w");

    let back = lines("## Back to stock Durus");
    let (leave, stock) = back.split_once('\n').unwrap();
    let left = hosts.type_in(0, leave);
    assert!(left.contains("stock.durus --port 2972"), "{left}");
    assert!(node.wait_ended().success());
    hosts.refuses(0, &lines("## From stock Durus"), "`packmaster leave` has written");
    let stock = hosts.start(0, stock);
    writers.wait_for_commits();
    drop(stock);
    let _node = hosts.start(0, &lines("To come back later"));
    writers.wait_for_commits();
    hosts.check(writers, 0, "--port=2972");
}

#[test]
fn the_tools_of_stock_durus_work_as_the_guide_says() {
    let Some(mut hosts) = Hosts::new() else { return };
    let lines = |after| {
        block("deploy/guides/install.md", after)
            .replace("/srv/shop", "site")
            .replace("durus -c", "python -m durus -c")
            .replace("durus -p", "python -m durus -p")
    };
    hosts.type_in(0, WRITE);
    let (_node, _proxy) = (hosts.serve(), hosts.proxy(0));
    let shell = lines("**`durus -c`**");
    hosts.type_in(APP, &format!("echo 'root[1] = 42; connection.commit()' | {shell}"));
    assert!(hosts.type_in(0, &format!("echo 'print(root[1] + 1)' | {shell}")).contains("43"));

    hosts.type_in(APP, &lines("**`durus -p` in cron**"));
    hosts.wait_until(0, "the pack", |status| status.nodes[0].generation == 2);
    hosts.refuses(0, "python -m durus -p --file site.packmaster/current.durus", "BlockingIOError");

    hosts.type_in(0, &lines("**A `replicate` job**").replace("/backup/", ""));
    let read = "echo 'print(root[1] + 1)' | python -m durus -c --readonly --file shop.durus";
    assert!(hosts.type_in(0, read).contains("43"));

    let site = lines("**A site that opens its file with `FileStorage`**");
    hosts.type_in(APP, &format!("python - <<'END'\n{site}\nassert connection.root[1] == 42\nEND"));
}

#[test]
fn an_archive_begins_a_new_cluster_and_stays_as_it_is() {
    let Some(mut hosts) = Hosts::new() else { return };
    let add_a_key = WRITE
        .replace(
            "'site.durus'",
            "__import__('durus.client_storage').client_storage.ClientStorage()",
        )
        .replace("c.commit()", "c.commit(); print(len(c.root))");
    let _lost = hosts.serve();
    hosts.type_in(0, &format!("{add_a_key}; packmaster ctl pack --wait; {add_a_key}"));
    let archive = hosts.path(1, "shop");
    let line = format!(
        "packmaster replicate -s site.packmaster/current.durus -d r --archive-recipient {PUBLIC} --archive"
    );
    hosts.type_in(0, &format!("{line} '{}'", archive.display()));
    fs::write(hosts.path(1, "key.txt"), SECRET).unwrap();
    let sums = |hosts: &Hosts| hosts.type_in(1, "sha1sum shop/*/*");
    let before = sums(&hosts);

    hosts.refuses(1, "packmaster serve --restore shop", "--identity FILE");
    let line =
        block("deploy/guides/backup.md", "## When all hosts are lost").replace("s3://bucket/", "");
    let node = hosts.start(1, &line);
    node.wait_for_text("serving as master");
    assert_eq!(hosts.type_in(1, &add_a_key), "3");
    node.stop();
    let printed = hosts.refuses(1, &line, "nothing is restored");
    let node = hosts.start(1, printed.split("To start the existing node: ").last().unwrap());
    node.wait_for_text("serving as master");
    assert_eq!(hosts.type_in(1, &add_a_key), "4");
    assert_eq!(sums(&hosts), before);
}

#[test]
fn a_node_of_config_single_becomes_one_of_serve() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, &format!("{WRITE}; packmaster config single --file site.durus >single.toml"));
    let node = hosts.start(0, "packmaster node --config single.toml");
    node.wait_for_text("serving as master");
    let writers = hosts.writers(0, "w");
    hosts.refuses(0, "packmaster invite", "configured by hand");
    node.stop();
    let _nodes = (hosts.serve(), hosts.join(0, 1));
    writers.wait_for_commits();
    hosts.check(writers, 1, "--port=2972");
}

#[test]
fn the_options_of_a_stock_server_work() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, WRITE);
    let line = "packmaster serve --file=site.durus --address \"$PWD/s\" --umask 077 --logfile log --logginglevel 20 \
        --gcbytes 5000000 --repair";
    let mut node = hosts.start(0, line);
    wait::until_ok("the setting", || {
        hosts.attempt(0, "packmaster ctl config show --json | grep 5000000")
    });
    hosts.type_in(0, "test -S s && grep -q 'node is up' log && packmaster status --node 127.0.0.1");
    hosts.refuses(0, line, "another packmaster node runs");
    hosts.type_in(0, "packmaster serve --stop --address \"$PWD/s\"");
    assert!(node.wait_ended().success());

    // The directory moves with the file, and takes the options of today.
    hosts.type_in(
        0,
        "mkdir moved && mv site.* moved; cd moved; packmaster ctl copy replace-original",
    );
    let node = hosts.start(0, "packmaster serve --file moved/site.durus --port 5000");
    node.wait_for_text("Serving the data in");
    hosts.wait_until(0, "the new port", |status| {
        status.nodes[0].addresses.durus == "127.0.0.1:5000"
    });
    node.stop();

    hosts
        .type_in(0, "echo text >notes.durus; cp moved/site.durus.before-packmaster moved/site.old");
    hosts.refuses(0, "packmaster serve --file notes.durus", "notes.durus");
    assert!(!hosts.path(0, "notes.packmaster").exists());
    hosts.refuses(0, "packmaster serve --file moved/site.old", "name another directory");
    hosts.refuses(0, "packmaster serve --file nowhere/site.durus", "site.durus does not exist");
    hosts.refuses(
        0,
        "packmaster serve --file x --storage-class durus.sqlite_storage.SqliteStorage",
        "shelf import",
    );
}

#[test]
fn leaving_ends_the_cluster_and_keeps_every_commit() {
    let Some(mut hosts) = Hosts::new() else { return };
    let (mut nodes, _proxy) = (hosts.three_nodes(), hosts.proxy(0));
    let writers = hosts.writers(APP, "w");
    let printed = hosts.refuses(1, "packmaster leave", "removes n1, n3");
    let left = hosts.type_in(1, printed.split_once("To do that: ").unwrap().1);
    assert!(left.contains("site-stock.durus' --port 2972"), "{left}");
    assert_eq!(left.matches("packmaster service --remove").count(), 3, "{left}");
    assert!(left.contains("the server needs --host"), "{left}");
    for node in &mut nodes {
        assert!(node.wait_ended().success());
    }
    drop(_proxy);
    hosts.check(writers, 1, &format!("--file={}", hosts.path(1, "site-stock.durus").display()));
    hosts.refuses(1, "packmaster join --data site-n2.packmaster", "`packmaster leave` has written");
    // It must not look for another cluster on this host.
    hosts.refuses(1, "packmaster leave other.durus --yes", "`packmaster leave` has written");
    let again =
        hosts.type_in(2, "packmaster node --config site-n3.packmaster/packmaster.toml 2>&1");
    assert!(
        again.contains("was removed from its cluster") && !again.contains("node is up"),
        "{again}"
    );
    hosts.refuses(2, "packmaster status", "was removed from its cluster");
    // A removed member lacks what came after its removal.
    hosts.refuses(0, "packmaster leave", "on the host of a remaining member");
    assert!(!fs::exists(hosts.path(0, "site-stock.durus")).unwrap());
}

#[test]
fn join_moves_the_client_port_of_a_single_node() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, WRITE);
    drop(hosts.serve());
    let node = hosts.start(0, "packmaster join --data site.packmaster --port 2980");
    node.wait_for_text("Ready: ");
    assert!(node.text().contains("serves site on 127.0.0.1:2980."), "{}", node.text());
    hosts.type_in(0, ": </dev/tcp/127.0.0.1/2980");
}

#[test]
fn a_repeated_leave_lists_the_members_that_the_first_attempt_has_removed() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, WRITE);
    let (_first, second) = (hosts.serve(), hosts.join(0, 1));
    hosts.wait_healthy(0, 2);
    second.stop();
    hosts.refuses(1, "packmaster leave --yes", "others may have newer commits");
    let _second = hosts.start(1, "packmaster join");
    hosts.wait_healthy(0, 2);
    // This makes the last step fail, which renames the configuration.
    let obstacle = "site.packmaster/packmaster.toml.left";
    hosts.type_in(0, &format!("mkdir {obstacle}"));
    hosts.refuses(0, "packmaster leave --yes", "n2 is removed");
    let left = hosts.type_in(0, &format!("rmdir {obstacle}; packmaster leave second.durus"));
    assert!(left.contains("service --remove") && left.contains(": n2"), "{left}");
}

#[test]
fn a_restored_cluster_has_the_old_settings_and_the_archive_only_if_it_takes_it_over() {
    let Some(mut hosts) = Hosts::new() else { return };
    let archive = hosts.path(0, "shop").display().to_string();
    let shows = |hosts: &Hosts, host, verb: &str, text: &str| {
        wait::until_ok(text, || {
            let shown = hosts.type_in(host, &format!("packmaster ctl {verb} || true"));
            if shown.contains(text) { Ok(()) } else { Err(shown) }
        });
    };
    let lost = hosts.serve();
    hosts.type_in(
        0,
        &WRITE.replace(
            "'site.durus'",
            "__import__('durus.client_storage').client_storage.ClientStorage()",
        ),
    );
    hosts.type_in(
        0,
        &format!(
            "packmaster ctl config set keep.age 77h; packmaster ctl config set archive.url \
        '{archive}'"
        ),
    );
    shows(&hosts, 0, "status", "at most");
    hosts.type_in(0, "packmaster ctl pack --wait; packmaster ctl config set archive.keep 9days");
    wait::until_ok("the new setting in the archive", || {
        let found = hosts.type_in(0, "grep -l 9days shop/*n000002*/* || true");
        if found.is_empty() { Err(found) } else { Ok(()) }
    });
    lost.stop();

    let sums = |hosts: &Hosts| hosts.type_in(0, "sha1sum shop/*/*");
    let before = sums(&hosts);
    let rehearsal = hosts.start(1, &format!("packmaster serve --restore '{archive}'"));
    rehearsal.wait_for_text("serving as master");
    shows(&hosts, 1, "config show", "3days 5h");
    hosts.type_in(1, "packmaster ctl config show | grep -E 'pack.on_low_space +on '");
    shows(&hosts, 1, "status", "no backup");
    rehearsal.stop();
    assert_eq!(sums(&hosts), before);

    let transfer_target = hosts.start(
        2,
        &format!("packmaster serve --restore '{archive}' --at-seq 1 --take-over-archive"),
    );
    transfer_target.wait_for_text("archive.keep 9days");
    transfer_target.wait_for_text("the archive is up to date");
    assert_ne!(sums(&hosts), before);
    hosts.type_in(2, &format!("packmaster archive verify '{archive}'"));
}

#[test]
fn each_host_restores_through_its_own_socket() {
    let Some(mut hosts) = Hosts::new() else { return };
    hosts.type_in(0, WRITE);
    let _nodes = hosts.three_nodes();
    hosts.wait_until(0, "three voters", |status| status.survives_failures == 1);
    let count = "python -c \"from durus.connection import Connection; from durus.client_storage import ClientStorage
print(len(Connection(ClientStorage()).root))\"";
    let write = WRITE.replace("site.durus", "other.durus");
    hosts.type_in(1, &format!("{write}; {write}; packmaster ctl history --commits"));
    let printed = hosts.type_in(1, "packmaster ctl restore --from other.durus --yes");
    assert_eq!(hosts.type_in(0, count), "2");
    hosts.wait_until(0, "three voters", |status| status.survives_failures == 1);
    hosts.type_in(2, &format!("{} --yes", printed.split("to take this back: ").last().unwrap()));
    assert_eq!(hosts.type_in(0, count), "1");
}
