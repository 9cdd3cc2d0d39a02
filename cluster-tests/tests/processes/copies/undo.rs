//! `ctl undo`, seen by stock clients.

use cluster_tests::binary::packmaster;
use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::permit;
use cluster_tests::wait::LONG_LIMIT;

use crate::support::common::python_within;
use crate::support::standby::Standby;

/// Runs the lines in one transaction of a stock client. Returns what they print, and the newest seq.
fn transact(cluster: &Cluster, lines: &str) -> (String, String) {
    let script = format!(
        "from durus.client_storage import ClientStorage\n\
         from durus.connection import Connection\n\
         from durus.persistent_dict import PersistentDict as Dict\n\
         c = Connection(ClientStorage(address=('127.0.0.1', {})))\n\
         root = c.get_root()\n{lines}\nc.commit()",
        cluster.nodes[0].durus.port()
    );
    let printed = python_within(&script, LONG_LIMIT);
    cluster.wait_level();
    (printed, cluster.committed_seq().to_string())
}

fn commit(cluster: &Cluster, lines: &str) -> String {
    transact(cluster, lines).1
}

fn state(cluster: &Cluster) -> String {
    transact(cluster, "print({name: dict(value) for name, value in sorted(root.items())})").0
}

#[track_caller]
fn refused(cluster: &Cluster, seq: &str, says: &str) {
    let before = cluster.committed_seq();
    let answer = cluster.ctl(&["undo", seq]);
    assert!(answer.code == Some(1) && answer.stderr.contains(says), "{}", answer.stderr);
    assert_eq!(cluster.committed_seq(), before);
}

#[test]
fn one_transaction_is_taken_back_through_any_node_and_later_ones_stay() {
    let cluster = Builder::default().tls().start();
    commit(&cluster, "root['a'], root['b'] = Dict(n=1), Dict(n=1)");
    let mistake = commit(&cluster, "del root['a']; root['c'] = Dict(n=1)");
    commit(&cluster, "root['b']['n'] = 2");
    let slave = (cluster.master() + 1) % 3;

    let plan = cluster.ctl_on(slave, &["undo", &mistake, "--dry-run"]).done().json();
    let objects = plan["objects"].as_array().unwrap();
    assert_eq!(Vec::from_iter(objects.iter().map(|object| &object["was_new"])), [false, true]);
    assert_eq!(state(&cluster), "{'b': {'n': 2}, 'c': {'n': 1}}");

    cluster.ctl_on(slave, &["undo", &mistake]).done();
    assert_eq!(state(&cluster), "{'a': {'n': 1}, 'b': {'n': 2}}");
    let undo = cluster.committed_seq().to_string();
    refused(&cluster, &mistake, &format!("was changed by seq {undo}"));
    refused(&cluster, "999", "there is no seq 999 yet");
    cluster.ctl(&["undo", &undo]).done();
    assert_eq!(state(&cluster), "{'b': {'n': 2}, 'c': {'n': 1}}");
    cluster.wait_level();
    cluster.finish();
}

#[test]
fn an_object_that_has_its_bytes_back_is_no_conflict() {
    let cluster = Builder::default().nodes(1).start();
    commit(&cluster, "root['a'] = Dict(x=1, y=1)");
    let mistakes = ["x", "y"].map(|key| commit(&cluster, &format!("root['a']['{key}'] = 0")));
    refused(&cluster, &mistakes[0], &format!("was changed by seq {}", mistakes[1]));
    mistakes.iter().rev().for_each(|seq| _ = cluster.ctl(&["undo", seq]).done());
    assert_eq!(state(&cluster), "{'a': {'x': 1, 'y': 1}}");
    cluster.finish();
}

#[test]
fn a_range_leaves_out_what_a_restore_has_discarded() {
    let cluster = Builder::default().nodes(1).start();
    commit(&cluster, "root['a'], root['b'] = Dict(n=1), Dict(n=1)");
    let kept = commit(&cluster, "root['a']['n'] = 2");
    let discarded = commit(&cluster, "root['a']['n'] = 3");
    cluster.ctl(&["restore", "--at-seq", &kept, "--yes"]).done();
    let later = commit(&cluster, "root['b']['n'] = 2");
    refused(&cluster, &discarded, "was discarded by a restore");
    let done = cluster.ctl(&["undo", &format!("{kept}-{later}")]).done().json();
    assert_eq!(done["seqs"].to_string(), format!("[{kept},{later}]"));
    assert_eq!(state(&cluster), "{'a': {'n': 1}, 'b': {'n': 1}}");
    cluster.finish();
}

#[test]
fn a_restore_that_was_taken_back_neither_prevents_an_undo_nor_hides_a_conflict() {
    let cluster = Builder::default().nodes(1).start();
    let good = commit(&cluster, "root['a'] = Dict(n=1)");
    let mistake = commit(&cluster, "root['b'] = Dict(n=1)");
    let later = commit(&cluster, "root['b']['n'] = 2");
    for seq in [&good, &later] {
        cluster.ctl(&["restore", "--at-seq", seq, "--yes"]).done();
    }
    refused(&cluster, &mistake, &format!("was changed by seq {later}"));
    cluster.ctl(&["undo", &mistake, &later]).done();
    assert_eq!(state(&cluster), "{'a': {'n': 1}}");
    cluster.finish();
}

#[test]
fn a_range_that_has_split_and_merged_the_nodes_of_a_btree_is_taken_back() {
    let cluster = Builder::default().nodes(1).start();
    let tree = "from durus.btree import BNode4, BTree
root['t'] = BTree(BNode4); root['t'].update({key: key for key in range(0, 200, 2)})";
    let first = commit(&cluster, tree).parse::<u64>().unwrap() + 1;
    let last = commit(
        &cluster,
        "for key in range(1, 100, 2): root['t'][key] = 0; c.commit()
for key in range(70): del root['t'][key]; c.commit()",
    );
    commit(&cluster, "root['other'] = 1");
    cluster.ctl(&["undo", &format!("{first}-{last}")]).done();
    let check = "print(root['t'].keys() == list(range(0, 200, 2)), all(key in root['t'] for key in root['t']))";
    assert_eq!(transact(&cluster, check).0, "True True");
    cluster.finish();
}

#[test]
fn after_a_pack_nothing_comes_back_that_refers_to_a_removed_object() {
    let cluster = Builder::default().nodes(1).start();
    commit(&cluster, "root['a'] = Dict(n=1); root['b'] = Dict(child=Dict())");
    let change = commit(&cluster, "root['a']['n'] = 2");
    let removal = commit(&cluster, "del root['b']['child']");
    cluster.ctl(&["pack", "--wait"]).done();
    refused(&cluster, &removal, "would refer, was removed by a pack");
    // One of these gets the oid of the child.
    commit(&cluster, "root['c'] = Dict(all=[Dict() for _ in range(100)])");
    refused(&cluster, &removal, "would refer, was removed by a pack");
    cluster.ctl(&["undo", &change]).done();
    assert_eq!(transact(&cluster, "print(root['a']['n'])").0, "1");
    cluster.finish();
}

#[test]
fn a_transaction_is_taken_back_in_a_freshly_imported_file_of_stock_durus() {
    let standby = Standby::new(None);
    standby.put("stock.durus", 1);
    let cluster = Builder::default().nodes(1).import(&standby.path("stock.durus")).start();
    let mistake = commit(&cluster, "root['n'] = 2");
    assert_eq!(cluster.ctl(&["undo", &mistake]).done().json()["later_transactions"], 0);
    assert_eq!(transact(&cluster, "print(root['n'])").0, "1");
    cluster.finish();
}

/// Small nodes split and merge often; with even smaller ones, Durus itself unbalances the tree.
/// The later transactions change other keys than the one that is taken back.
const RANDOM_TREES: &str = "
import json, random, subprocess
from durus.btree import BNode4, BTree
def ctl(*words):
    return subprocess.run([PACKMASTER, 'ctl', '--nodes', NODE, '--json', *words], capture_output=True, text=True)
def height(node):
    assert len(node.items) <= 7
    if node.nodes is None:
        return 0
    assert len(node.nodes) == len(node.items) + 1
    (below,) = {height(child) for child in node.nodes}
    return below + 1
def toggle(mapping, keys):
    for key in keys:
        if key in mapping:
            del mapping[key]
        else:
            mapping[key] = key
random.seed(1)
wanted = {key: key for key in random.sample(range(240), 120)}
tree = root['tree'] = BTree(BNode4)
tree.update(wanted)
c.commit()
seq, outcomes = json.loads(ctl('history', '--commits').stdout)['commits'][-1]['seq'], set()
for nth in range(ROUNDS):
    middle = random.randrange(20, 220)
    # The tree shrinks and grows in turns.
    keys = [key for key in range(middle - 20, middle + 20) if (key in wanted) == (nth % 50 < 25)]
    if len(keys) < 2:
        continue
    random.shuffle(keys)
    mistake, later = keys[:1], keys[1 : random.randint(2, 5)]
    for change in [mistake, later]:
        toggle(tree, change)
        toggle(wanted, change)
        c.commit()
    answer = ctl('undo', str(seq + 1))
    seq += 2
    if answer.returncode == 0:
        assert '1 later transaction may depend' in answer.stderr
        toggle(wanted, mistake)
        seq += 1
    signs = ['below', 'no longer a node', 'was changed', 'later transaction']
    outcomes |= {sign for sign in signs if sign in answer.stderr}
    c.abort()
    height(tree.root)
    assert tree.items() == sorted(wanted.items()), (mistake, later, answer.stderr)
print(sorted(outcomes))
";

#[test]
#[ignore = "the long run"]
fn long_run_an_undo_in_a_btree_is_refused_or_leaves_a_valid_tree_with_the_later_changes() {
    permit::take();
    let cluster = Builder::default().nodes(1).start();
    let names =
        format!("PACKMASTER, NODE, ROUNDS = {:?}, '{}', 300", packmaster(), cluster.nodes[0].peer);
    let (outcomes, _) = transact(&cluster, &(names + RANDOM_TREES));
    assert_eq!(outcomes, "['below', 'later transaction', 'no longer a node', 'was changed']");
    cluster.finish();
}
