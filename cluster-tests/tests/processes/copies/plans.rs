//! Plans against outcomes: in a random history, whatever a dry run or `replicate` states as a fact is true.
//!
//! Each commit adds a key of its own to the root. So the keys of two states show which commits one of them lacks.

use std::collections::BTreeSet;

use cluster_tests::cluster::{Builder, Cluster};
use cluster_tests::seed;
use cluster_tests::stock_client::StockClient;
use packmaster_sim::rng::Rng;
use serde_json::Value;

use super::restore::{restore, seq};
use crate::support::standby::Standby;

type Keys = BTreeSet<String>;

/// A state to which a restore may return, and the arguments that name it.
struct Target {
    words: Vec<String>,
    keys: Keys,
}

struct History {
    cluster: Cluster,
    standby: Standby,
    targets: Vec<Target>,
    present: Keys,
    replica: Keys,
    name_count: usize,
    /// The values of `commits_given_up_is` that have occurred.
    accuracies: BTreeSet<String>,
}

impl History {
    fn new_name(&mut self) -> String {
        self.name_count += 1;
        format!("k{}", self.name_count)
    }

    fn client(&self) -> StockClient {
        StockClient::connect(self.cluster.nodes[0].durus)
    }

    fn commit(&mut self) {
        let key = self.new_name();
        self.client().commit(&format!("root['{key}'] = Dict(n=1)"));
        self.present.insert(key);
    }

    fn add_target(&mut self, option: &str, value: String) {
        self.targets.push(Target { words: vec![option.into(), value], keys: self.present.clone() });
    }

    fn new_path(&mut self) -> String {
        let name = self.new_name();
        self.standby.path(&name).display().to_string()
    }

    fn back_up(&mut self) {
        let file = self.new_path();
        self.cluster.ctl(&["backup", &file]).done();
        self.add_target("--from", file);
    }

    fn replicate_line(&self, rest: &str) -> String {
        format!(
            "packmaster replicate -s '{}/current.durus' {rest}",
            self.cluster.nodes[0].data.display()
        )
    }

    fn archive(&mut self) {
        let archive = self.new_path();
        self.standby
            .run(&self.replicate_line(&format!("-d '{archive}.durus' --archive '{archive}'")))
            .done();
        self.add_target("--from", archive);
    }

    fn check_replicate(&mut self) {
        let line = self.replicate_line("-d replica.durus");
        let typed = self.standby.run(&line);
        if typed.code != Some(0) {
            assert_eq!(typed.code, Some(5), "{}", typed.text);
            let has_more = !self.replica.is_subset(&self.present);
            assert!(has_more || !typed.text.contains("only the replica has"), "{}", typed.text);
            self.standby.run(&format!("{line} --rebase")).done();
        }
        let source = self.cluster.nodes[0].data.join("current.durus");
        self.standby.wait_same(&source);
        self.replica = self.present.clone();
    }

    /// Returns whether the restore is possible. The nodes refuse a seq that they no longer have.
    fn check_plan(&mut self, index: usize) -> bool {
        let Target { words, keys } = &self.targets[index];
        let words = Vec::from_iter(words.iter().map(String::as_str));
        let answer = self.cluster.ctl(&[&["restore", "--dry-run"], &words[..]].concat());
        if words[0] == "--at-seq" && answer.stderr.contains("Older states are in backups") {
            return false;
        }
        let plan: Value = answer.done().json();
        let truth = self.present.difference(keys).count() as u64;
        let stated = plan["commits_given_up"].as_u64().unwrap();
        let accuracy = plan["commits_given_up_is"].as_str().unwrap();
        let is_true = match accuracy {
            "exact" => stated == truth,
            "at least" => stated <= truth && plan["warnings"] != Value::Array(Vec::new()),
            _ => plan["warnings"] != Value::Array(Vec::new()),
        };
        assert!(is_true, "{words:?} discards {truth} commits: {plan:#}");
        assert_eq!(plan["changes_nothing"], *keys == self.present, "{words:?}: {plan:#}");
        self.accuracies.insert(accuracy.to_owned());
        true
    }

    fn restore(&mut self, index: usize) {
        let Target { words, keys } = &self.targets[index];
        let keys = keys.clone();
        restore(&self.cluster, &Vec::from_iter(words.iter().map(String::as_str)));
        let pairs = Vec::from_iter(keys.iter().map(|key| format!("'{key}': 1")));
        assert_eq!(self.client().state(), format!("{{{}}}", pairs.join(", ")));
        self.present = keys;
    }

    fn take_step(&mut self, rng: &mut Rng) {
        let choice = rng.index(10);
        println!("step {choice} at seq {}", seq(&self.cluster));
        match choice {
            0..=1 => self.add_target("--at-seq", seq(&self.cluster)),
            2 => self.back_up(),
            3 => self.archive(),
            4..=6 => _ = self.cluster.ctl(&["pack", "--wait"]).done(),
            7 => self.check_replicate(),
            _ => {
                let index = rng.index(self.targets.len());
                if self.check_plan(index) {
                    self.add_target("--at-seq", seq(&self.cluster));
                    self.restore(index);
                }
            }
        }
        (0..rng.index(3)).for_each(|_| self.commit());
        self.check_plan(rng.index(self.targets.len()));
    }
}

/// Returns the accuracies that the plans have had.
fn run(seed: u64, step_count: usize) -> BTreeSet<String> {
    println!("seed {seed}");
    let mut history = History {
        cluster: Builder::default().nodes(1).start(),
        standby: Standby::new(None),
        targets: Vec::new(),
        present: Keys::new(),
        replica: Keys::new(),
        name_count: 0,
        accuracies: BTreeSet::new(),
    };
    history.commit();
    history.archive();
    let mut rng = Rng::new(seed);
    for _ in 0..step_count {
        history.take_step(&mut rng);
    }
    (0..history.targets.len()).for_each(|index| _ = history.check_plan(index));
    history.cluster.finish();
    history.accuracies
}

#[test]
fn plans_state_only_what_then_happens() {
    let accuracies = BTreeSet::from_iter((1..=2).flat_map(|seed| run(seed, 20)));
    assert!(accuracies.contains("exact") && accuracies.contains("at least"), "{accuracies:?}");
}

#[test]
#[ignore = "the long run"]
fn long_run_plans_state_only_what_then_happens() {
    (3..9).for_each(|fixed| _ = run(seed::choose(fixed), 40));
}
