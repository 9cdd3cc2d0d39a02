//! Stock Durus commits to the file of a stopped node.

use super::hosts::{Hosts, SERVE};
use super::right_database::{after, get, set};
use crate::operation::guides::block;

const REFUSAL: &str = "which is the data file of a node";

#[test]
fn the_advice_keeps_the_commits_of_the_node_and_of_stock_durus() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    hosts.type_in(0, &set("2972", "'node'"));
    node.stop();
    hosts.type_in(0, &set("site.packmaster/current.durus", "'stock'"));
    let printed = hosts.refuses(0, SERVE, REFUSAL);
    let advice = after(&printed, "so that the node can start: ");
    hosts.type_in(0, advice);
    let _node = hosts.serve();
    assert_eq!(hosts.type_in(0, &get("2972")), "node");

    let restore = block("deploy/guides/install.md", "If you need those commits");
    let restore = restore.replace("shop.packmaster.stock-1234", "site.packmaster.stock-*");
    hosts.type_in(0, &format!("{restore} --yes"));
    assert!(hosts.attempt(0, advice).is_err(), "the repeated advice must cut nothing off");
    assert_eq!(hosts.type_in(0, &get("2972")), "stock");
}

#[test]
fn the_advice_works_again_after_other_commits_of_the_same_length() {
    let Some(mut hosts) = Hosts::new() else { return };
    let node = hosts.serve();
    hosts.type_in(0, &set("2972", "'node'"));
    node.stop();
    for value in ["'one'", "'two'"] {
        hosts.type_in(0, &set("site.packmaster/current.durus", value));
        let printed = hosts.refuses(0, SERVE, REFUSAL);
        hosts.type_in(0, after(&printed, "so that the node can start: "));
    }
    assert_eq!(hosts.type_in(0, "ls site.packmaster.stock-* | wc -l"), "2");
    let _node = hosts.serve();
    assert_eq!(hosts.type_in(0, &get("2972")), "node");
}

#[test]
fn the_file_of_a_member_is_not_adopted_and_the_advice_brings_it_back() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, _second, third] = hosts.three_nodes();
    hosts.type_in(2, &set("2972", "'cluster'"));
    third.stop();
    let file = "site-n3.packmaster/current.durus";
    hosts.type_in(2, &set(file, "'stock'"));
    let printed = hosts.refuses(2, &format!("packmaster shelf adopt {file}"), REFUSAL);
    hosts.type_in(2, after(&printed, "so that the node can start: "));
    let _third = hosts.start(2, "packmaster join --data site-n3.packmaster");
    hosts.wait_healthy(2, 3);
    assert_eq!(hosts.type_in(2, &get("2972")), "cluster");
}

#[test]
fn leave_first_removes_a_member_that_cannot_follow() {
    let Some(mut hosts) = Hosts::new() else { return };
    let [_first, _second, third] = hosts.three_nodes();
    hosts.type_in(0, &set("2972", "'cluster'"));
    third.stop();
    let file = "site-n3.packmaster/current.durus";
    hosts.type_in(2, &format!("cp {file} copy; {}", set("copy", "'stock'")));
    hosts.type_in(2, &format!("packmaster shelf adopt copy; cp copy {file}"));
    let _third = hosts.start(2, "packmaster join --data site-n3.packmaster");
    hosts.wait_until(0, "n3 to answer", |status| {
        status.node("n3").is_some_and(|n3| n3.generation == 2)
    });
    hosts.type_in(0, "packmaster leave stock.durus --yes");
    assert_eq!(hosts.type_in(0, &get("stock.durus")), "cluster");
}
