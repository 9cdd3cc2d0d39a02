//! A cluster that `serve` and `join` of an earlier release have made.

use std::fs;
use std::path::Path;

use cluster_tests::binary::{PREVIOUS, RELEASE_0_3, RELEASE_0_8, packmaster, release};
use cluster_tests::fixture::print;
use cluster_tests::wait;

use super::closed;
use super::hosts::{APP, Hosts, SERVE, Terminal, advises_nothing};
use super::right_database::{get, set, start};
use super::staging::{
    PRODUCTION, commit_and_archive, production, wait_for_check, wait_for_problem,
};

const PRESENT: &str = env!("CARGO_PKG_VERSION");
const JOIN: &str = "packmaster join";

/// Hosts on which this release is installed.
fn hosts_with(version: (&str, &str)) -> Option<Hosts> {
    let Some(old) = release(version) else {
        print("SKIPPED: upgrade: this checkout lacks the commit of the previous release");
        return None;
    };
    let mut hosts = Hosts::new()?;
    hosts.bin = hosts.path(APP, "../installed");
    fs::create_dir(&hosts.bin).unwrap();
    install(&hosts, &old);
    Some(hosts)
}

/// Replaces the program on all hosts. Running processes keep theirs.
fn install(hosts: &Hosts, program: &Path) {
    // With a symbolic link, a proxy would reload the file that it was started from.
    let new = hosts.bin.join("new");
    let _ = fs::remove_file(&new);
    fs::hard_link(program, &new).or_else(|_| fs::copy(program, &new).map(drop)).unwrap();
    fs::rename(new, hosts.bin.join("packmaster")).unwrap();
}

fn start_node(hosts: &mut Hosts, host: usize) -> Terminal {
    hosts.start(host, if host == 0 { SERVE } else { JOIN })
}

fn restart_node(hosts: &mut Hosts, host: usize, node: Terminal, version: &str) -> Terminal {
    node.stop();
    let node = start_node(hosts, host);
    hosts.wait_until(0, "the other version", |status| status.nodes[host].version == version);
    hosts.wait_healthy(host, 3);
    node
}

/// What the old release has given out.
struct Invitations {
    /// The line that selects the certificate of the administrator ann.
    ann: String,
    /// A `join` that nobody has run.
    open: String,
}

impl Invitations {
    fn issue(hosts: &Hosts) -> Invitations {
        hosts.wait_until(0, "the copy of the CA key", advises_nothing);
        let ann =
            hosts.type_in(APP, &hosts.type_in(0, "packmaster invite --role admin --name ann"));
        let open = hosts.type_in(0, "packmaster invite --operator --name bob");
        hosts.type_in(1, "packmaster invite --learner");
        Invitations { ann, open }
    }

    fn check_still_known(&self, hosts: &Hosts) {
        hosts.type_in(APP, &self.open);
        let invited = hosts.type_in(0, "packmaster invite --json");
        assert!(invited.contains("\"n5\""), "n2 has invited n4: {invited}");
        let listed = hosts.type_in(0, "packmaster invite --list");
        let is_listed = |name: &&str| listed.matches(name).count() == 1;
        assert!(["ann", "n4", "n5"].iter().all(is_listed), "{listed}");
        hosts.type_in(0, "packmaster invite --withdraw n4");
    }

    fn check_revocation(&self, hosts: &Hosts) {
        hosts.type_in(2, "packmaster ctl authority --revoke ann");
        wait::until_ok("the revocation", || {
            match hosts.attempt(APP, &format!("{}; packmaster status", self.ann)) {
                Err(refusal) if refusal.contains("was revoked") => Ok(()),
                Ok(printed) | Err(printed) => Err(printed),
            }
        });
    }
}

/// One node goes back on the way, and the proxy hands its clients to the new program.
#[test]
#[ignore = "the long run"]
fn long_run_a_cluster_of_serve_and_join_is_upgraded_in_place() {
    let Some(mut hosts) = hosts_with(PREVIOUS) else { return };
    let ([first, second, third], _proxy) =
        (hosts.three_nodes_with_shipped_timing(), hosts.proxy(0));
    let writers = hosts.writers(APP, "w");
    hosts.type_in(0, "packmaster ctl authority --copy-to n2");
    let invitations = Invitations::issue(&hosts);

    install(&hosts, &packmaster());
    let _first = restart_node(&mut hosts, 0, first, PRESENT);
    invitations.check_still_known(&hosts);
    let second = restart_node(&mut hosts, 1, second, PRESENT);
    hosts.type_in(0, "packmaster ctl pack --wait");
    install(&hosts, &release(PREVIOUS).unwrap());
    let second = restart_node(&mut hosts, 1, second, PREVIOUS.0);
    writers.wait_for_commits();
    install(&hosts, &packmaster());
    let _second = restart_node(&mut hosts, 1, second, PRESENT);
    let _third = restart_node(&mut hosts, 2, third, PRESENT);
    hosts.type_in(APP, "packmaster proxy reload");
    let shown = hosts.type_in(APP, "packmaster proxy status");
    assert!(shown.contains(&format!("version {PRESENT}")), "{shown}");

    invitations.check_revocation(&hosts);
    writers.wait_for_commits();
    hosts.check_undisturbed(writers, 0);
}

#[test]
#[ignore = "the long run"]
fn long_run_the_directories_and_tokens_of_release_0_3_keep_working() {
    let Some(mut hosts) = hosts_with(RELEASE_0_3) else { return };
    let (nodes, proxy) = (hosts.three_nodes_with_shipped_timing(), hosts.proxy(0));
    let writers = hosts.writers(APP, "w");
    copy_the_authority_by_hand(&hosts);
    let invitations = Invitations::issue(&hosts);

    proxy.stop();
    nodes.into_iter().for_each(Terminal::stop);
    install(&hosts, &packmaster());
    let _nodes = [0, 1, 2].map(|host| start_node(&mut hosts, host));
    let _proxy = hosts.start(APP, JOIN);
    hosts.wait_healthy(0, 3);
    invitations.check_still_known(&hosts);
    invitations.check_revocation(&hosts);
    writers.wait_for_commits();
    hosts.check(writers, 0, "--port=2972");
}

/// Two of three nodes skip a release. What is left behind is refused until it is upgraded too.
#[test]
#[ignore = "the long run"]
fn long_run_a_node_a_proxy_and_a_ctl_of_release_0_8_are_refused() {
    const REFUSAL: &str = "packmaster 0.8.0 is too old for packmaster";
    let Some(mut hosts) = hosts_with(RELEASE_0_8) else { return };
    let ([first, second, third], proxy) = (hosts.three_nodes_with_shipped_timing(), hosts.proxy(0));
    let writers = hosts.writers(APP, "w");
    install(&hosts, &packmaster());
    hosts.refuses(0, "packmaster status", REFUSAL);
    first.stop();
    second.stop();
    let _upgraded = [0, 1].map(|host| start_node(&mut hosts, host));
    hosts.wait_until(0, "the refusal of n3", |status| {
        status.master.is_some()
            && !status.nodes[2].answering
            && status.problems.iter().any(|problem| problem.text.contains(REFUSAL))
    });
    third.wait_for_text(REFUSAL);
    proxy.wait_for_text(REFUSAL);
    let old = release(RELEASE_0_8).unwrap();
    hosts.refuses(0, &format!("'{}' status", old.display()), REFUSAL);

    third.stop();
    let _third = hosts.start(2, JOIN);
    hosts.wait_healthy(0, 3);
    let advice = hosts.advice(0, "packmaster proxy reload");
    hosts.refuses(0, "packmaster status --check", "the nodes refuse its version");
    hosts.refuses(0, "packmaster ctl upgrade check", "runs 0.8.0");
    hosts.type_in(APP, &advice);
    hosts.wait_until(0, "no word of the proxy", |status| {
        status.problems.iter().all(|problem| problem.code != "proxy_not_ready")
    });
    writers.wait_for_commits();
    hosts.check(writers, 2, "--port=2972");
}

#[test]
#[ignore = "the long run"]
fn long_run_a_host_with_release_0_8_joins_only_after_its_upgrade() {
    let Some(mut hosts) = hosts_with(RELEASE_0_8) else { return };
    install(&hosts, &packmaster());
    let _first = hosts.serve();
    let join = hosts.type_in(0, "packmaster invite");
    install(&hosts, &release(RELEASE_0_8).unwrap());
    hosts.start(1, &join).wait_for_text(&format!("packmaster 0.8.0, and a member runs {PRESENT}"));
    install(&hosts, &packmaster());
    hosts.wait_healthy(0, 1);
    hosts.start(1, &join).wait_for_text("as a voter, and is in sync");
}

/// The previous release has imported `site/shop.durus`, whose value is `stock`. The node's value is `order`.
fn site_of_previous_release() -> Option<Hosts> {
    let mut hosts = hosts_with(PREVIOUS)?;
    production(&mut hosts).stop();
    Some(hosts)
}

#[test]
#[ignore = "the long run"]
fn long_run_an_upgrade_retires_only_an_unchanged_file_and_can_be_taken_back() {
    for is_changed in [false, true] {
        let Some(mut hosts) = site_of_previous_release() else { return };
        if is_changed {
            hosts.type_in(0, &set("site/shop.durus", "'refund'"));
        }
        for program in [packmaster(), packmaster(), release(PREVIOUS).unwrap()] {
            install(&hosts, &program);
            let node = start(&mut hosts, 0, PRODUCTION);
            assert_eq!(hosts.type_in(0, &get("2972")), "order");
            assert_eq!(hosts.attempt(0, "test -L site/shop.durus").is_err(), is_changed);
            if is_changed {
                wait_for_problem(&hosts, "site", "site/shop.durus");
            }
            node.stop();
        }
        hosts.type_in(0, "mv site/shop.packmaster unmounted");
        install(&hosts, &packmaster());
        hosts.refuses(0, PRODUCTION, "mount its disk");
    }
}

#[test]
#[ignore = "the long run"]
fn long_run_a_copy_that_has_run_without_an_answer_still_starts_apart() {
    for (options, answer) in [("--port 2980", "new-database"), ("", "replace-original")] {
        let Some(mut hosts) = site_of_previous_release() else { return };
        hosts.type_in(0, "cp -a site copy");
        let line = format!("env -C copy packmaster serve --file shop.durus {options}");
        start(&mut hosts, 0, &line).stop();
        install(&hosts, &packmaster());
        let copy = start(&mut hosts, 0, &line);
        copy.wait_for_text("to which the archive belongs");
        hosts.refuses(0, "cd copy; packmaster invite --proxy", "is a copy of");
        let (_, advice) = wait_for_problem(&hosts, "copy", "is a copy of");
        assert!(advice.contains(&format!("ctl copy {answer} --data")), "{advice}");
        hosts.type_in(0, &advice);
        wait_for_check(&hosts, "copy");
        if options.is_empty() {
            commit_and_archive(&hosts, "2972", "moved");
            hosts.refuses(0, PRODUCTION, "was replaced by its copy");
        }
    }
}

/// From n1 to n2, as the guide of 0.3.0 says.
#[test]
#[ignore = "the long run"]
fn long_run_what_the_previous_release_has_left_open_is_reported() {
    let Some(mut hosts) = hosts_with(PREVIOUS) else { return };
    let [mut first, second, third] = hosts.three_nodes_with_shipped_timing();
    hosts.type_in(1, "packmaster ctl member remove n1 --force --reason test --wait");
    first.wait_ended();
    hosts.type_in(APP, "packmaster config single --file site.durus >site.toml");
    let by_hand = hosts.start(APP, "packmaster node --config site.toml");
    closed::wait_for_check(&hosts, APP);
    // The members note a removal within a second.
    for host in [1, 2] {
        let noted = "grep -A1 '\"removed\": \\[$' */tls/ledger.json";
        wait::until_ok("the removal in the ledger", || hosts.attempt(host, noted));
    }

    install(&hosts, &packmaster());
    [second, third, by_hand].into_iter().for_each(Terminal::stop);
    let _nodes = [1, 2].map(|host| start_node(&mut hosts, host));
    let _by_hand = hosts.start(APP, "packmaster node --config site.toml");
    closed::wait_for_problem(&hosts, APP, "peer_port_unchecked");
    closed::wait_for_problem(&hosts, 1, "ca_key_left");
    hosts.refuses(0, SERVE, "was removed from its cluster");
    hosts.type_in(0, "test ! -e site.packmaster/authority");
    hosts.type_in(1, "packmaster ctl authority --destroyed n1");
    closed::keep_one_voter(&hosts);
    closed::wait_for_check(&hosts, 2);
}

fn copy_the_authority_by_hand(hosts: &Hosts) {
    // n1 may be replacing its ledger, which makes `cp` fail. n2 writes into its copy as soon as that has the key.
    hosts.type_in(
        0,
        &format!(
            "umask 077; new=$PWD/new; mkdir new; cd site.packmaster/authority; GLOBIGNORE='ledger.*'
            cp -rp * \"$new\"; cat ledger.json >\"$new/ledger.json\"; mv \"$new\" '{}'",
            hosts.path(1, "site-n2.packmaster/authority").display()
        ),
    );
}
