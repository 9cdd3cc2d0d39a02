//! Holds the undo against a model that knows every object by an identity which no other object ever gets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clap::Parser;
use packmaster_core::shelf::testing::{plain_file, put, record};
use packmaster_core::shelf::{SealInfo, TransactionKind, TxMeta, build};
use packmaster_core::storage::Disk;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::types::{BootId, Chain, CommitId, Epoch, Generation, Oid, Seq};
use sha1::{Digest, Sha1};

use super::files::DataFile;
use super::plan::Plan;
use super::selection::Selection;
use super::timeline::Timeline;

/// Few values, so that an object often gets its bytes back.
#[derive(Clone, PartialEq, Debug)]
struct Object {
    value: u8,
    refs: Vec<usize>,
}

/// By identity.
type State = BTreeMap<usize, Object>;

struct Transaction {
    before: State,
    stored: State,
    is_undo: bool,
}

#[derive(Default)]
struct Database {
    state: State,
    oids: Vec<u64>,
    /// Seq 1 is the first.
    transactions: Vec<Transaction>,
    /// The bytes and the last chain of each generation's file.
    files: Vec<(Vec<u8>, Chain)>,
}

impl Database {
    fn new() -> Database {
        let state = State::from([(0, Object { value: 0, refs: Vec::new() })]);
        let mut database = Database { state, oids: vec![0], ..Database::default() };
        database.pack();
        database
    }

    fn record(&self, identity: usize, object: &Object) -> Bytes {
        let refs = Vec::from_iter(object.refs.iter().map(|to| self.oids[*to]));
        record(self.oids[identity], &[object.value], &refs)
    }

    fn meta(&self, kind: TransactionKind, commit_id: CommitId) -> TxMeta {
        let seq = Seq(self.transactions.len() as u64);
        TxMeta { kind, epoch: Epoch(1), seq, time_us: 1000 * seq.0, commit_id }
    }

    fn reachable(&self) -> Vec<usize> {
        let mut reached = vec![0];
        for nth in 0.. {
            let Some(identity) = reached.get(nth) else { break };
            let new = BTreeSet::from_iter(
                self.state[identity].refs.iter().filter(|to| !reached.contains(to)),
            );
            reached.extend(new);
        }
        reached
    }

    fn pack(&mut self) {
        let reached = self.reachable();
        self.state.retain(|identity, _| reached.contains(identity));
        let parts = self.state.iter().map(|(identity, object)| {
            (
                self.oids[*identity],
                [object.value],
                Vec::from_iter(object.refs.iter().map(|to| self.oids[*to])),
            )
        });
        let parts = Vec::from_iter(parts);
        let base = plain_file(
            &Vec::from_iter(parts.iter().map(|(oid, data, refs)| (*oid, &data[..], &refs[..]))),
            &[],
        );
        let seal = SealInfo {
            generation: Generation(self.files.len() as u64 + 1),
            cut: Seq(self.transactions.len() as u64),
            previous_chain: self.files.last().map_or_default(|(_, chain)| *chain),
        };
        let meta = self.meta(TransactionKind::Seal(seal), CommitId::NONE);
        let seal = build(&Chain(Sha1::digest(&base).into()), &meta, &[]);
        self.files.push(([&base[..], &seal.bytes].concat(), seal.chain));
    }

    fn commit(&mut self, stored: State, is_undo: bool) {
        let records = stored
            .iter()
            .map(|(identity, it)| (Oid(self.oids[*identity]), self.record(*identity, it)));
        let records = Vec::from_iter(records);
        self.transactions.push(Transaction {
            before: self.state.clone(),
            stored: stored.clone(),
            is_undo,
        });
        self.state.extend(stored);
        let id = CommitId::new(BootId(1), self.transactions.len() as u64);
        let meta = self.meta(TransactionKind::Commit, if is_undo { id.as_undo() } else { id });
        let (bytes, chain) = self.files.last_mut().unwrap();
        let built = build(chain, &meta, &records);
        bytes.extend(&built.bytes);
        *chain = built.chain;
    }

    /// Changes some objects. New ones get the lowest free oids, which a pack may have taken from others.
    fn commit_randomly(&mut self, rng: &mut fastrand::Rng) {
        let reached = self.reachable();
        let mut stored = State::new();
        for _ in 0..rng.usize(1..3) {
            let identity = *rng.choice(&reached).unwrap();
            let mut object = self.state[&identity].clone();
            match rng.u8(0..6) {
                0 | 1 => {
                    let used = Vec::from_iter(
                        self.state.keys().chain(stored.keys()).map(|it| self.oids[*it]),
                    );
                    self.oids.push((0..).find(|oid| !used.contains(oid)).unwrap());
                    object.refs.push(self.oids.len() - 1);
                    stored.insert(
                        self.oids.len() - 1,
                        Object { value: rng.u8(0..2), refs: Vec::new() },
                    );
                }
                2 => _ = object.refs.pop(),
                3 => object.refs.push(*rng.choice(&reached).unwrap()),
                _ => object.value = rng.u8(0..2),
            }
            stored.insert(identity, object);
        }
        self.commit(stored, false);
    }

    /// Single undos, newest first. Returns those that have worked, and what they have stored.
    fn model(&self, selected: &BTreeSet<Seq>) -> (BTreeSet<Seq>, State) {
        let (mut state, mut done, mut all) = (self.state.clone(), BTreeSet::new(), State::new());
        for seq in selected.iter().rev() {
            let Transaction { before, stored, .. } = &self.transactions[seq.0 as usize - 1];
            let earlier = State::from_iter(
                stored.keys().filter_map(|it| Some((*it, before.get(it)?.clone()))),
            );
            let is_unchanged = |(identity, after): (&usize, &Object)| match state.get(identity) {
                Some(now) => self.record(*identity, now) == self.record(*identity, after),
                None => !earlier.contains_key(identity),
            };
            let has_all =
                earlier.values().flat_map(|object| &object.refs).all(|to| state.contains_key(to));
            if has_all && stored.iter().all(is_unchanged) {
                done.insert(*seq);
                state.extend(earlier.clone());
                all.extend(earlier);
            }
        }
        (done, all)
    }

    /// Returns the selected transactions, the plan, and the arguments that it prints.
    fn plan(&self, arguments: &str) -> anyhow::Result<(BTreeSet<Seq>, Plan, String)> {
        #[derive(Parser)]
        struct Command {
            #[command(flatten)]
            selection: Selection,
        }
        let selection = Command::try_parse_from(format!("undo {arguments}").split(' '))?.selection;
        let (disk, span) = (MemDisk::new(), selection.span_of_seqs());
        let mut files = Vec::from_iter(self.files.iter().zip(1..).map(|((bytes, _), number)| {
            put(&disk, &format!("{number}"), bytes);
            DataFile::open(disk.open(&format!("{number}")).unwrap(), Generation(number), None)
                .unwrap()
        }));
        files.drain(..files.iter().rposition(|file| file.has_all_after(span.after)).unwrap());
        let mut timeline = Timeline::read(files, span, &|_| None)?;
        let author = |id: &CommitId| (*id, format!("client {}", id.0[15] % 2).into());
        let selected = selection.select(&timeline, |ids| {
            Ok(ids.iter().filter(|id| id.0[15] != 99).map(author).collect())
        })?;
        let plan = Plan::of(&mut timeline, &selected)?;
        let fixed = selection.fixed_arguments(&plan.seqs, &selected, &timeline);
        Ok((selected, plan, fixed))
    }
}

#[test]
fn an_undo_of_any_transactions_does_what_single_undos_would() {
    let mut seen = BTreeSet::new();
    for seed in 0..300 {
        let (mut rng, mut database) = (fastrand::Rng::with_seed(seed), Database::new());
        for _ in 0..8 {
            for _ in 0..rng.usize(1..6) {
                database.commit_randomly(&mut rng);
                if rng.u8(0..8) == 0 {
                    database.pack();
                }
            }
            let newest = database.transactions.len() as u64;
            let [first, named] =
                [8, 20].map(|back| rng.u64(newest.saturating_sub(back) + 1..=newest));
            let last = rng.u64(first..=newest);
            let is_undo = |seq: &u64| database.transactions[*seq as usize - 1].is_undo;
            let wanted = BTreeSet::from_iter(
                (first..=last).filter(|seq| !is_undo(seq)).chain([named]).map(Seq),
            );
            let (selected, plan, fixed) =
                database.plan(&format!("{first}-{last} {named}")).unwrap();
            let (done, stored) = database.model(&wanted);
            assert_eq!((&selected, &plan.seqs), (&wanted, &done), "seed {seed}");
            assert_eq!(
                BTreeSet::from_iter(plan.conflicts.iter().map(|it| it.seq)),
                &wanted - &done
            );
            let records = stored
                .iter()
                .map(|(it, object)| (Oid(database.oids[*it]), database.record(*it, object)));
            let planned = plan
                .objects
                .iter()
                .filter_map(|(oid, object)| Some((*oid, object.earlier.clone()?)));
            assert_eq!(BTreeMap::from_iter(planned), BTreeMap::from_iter(records), "seed {seed}");
            for conflict in &plan.conflicts {
                let stays = conflict
                    .cause
                    .is_some_and(|cause| cause > conflict.seq && !done.contains(&cause));
                assert_eq!(
                    stays,
                    conflict.why.ends_with("was changed"),
                    "seed {seed}: {}",
                    conflict.why
                );
                seen.extend(
                    ["would refer", "?, was removed", "was changed"]
                        .into_iter()
                        .filter(|it| conflict.why.contains(it)),
                );
            }
            if !stored.is_empty() {
                let (again, plan, _) = database.plan(&fixed).unwrap();
                assert!(again == done && plan.conflicts.is_empty(), "seed {seed}: {fixed}");
                seen.extend((done.len() > 3).then_some("several"));
                database.commit(stored, true);
            }
        }
    }
    assert_eq!(seen.len(), 4, "{seen:?}");
}

#[test]
fn a_long_selection_by_client_is_printed_as_a_range_and_needs_every_author() {
    let mut database = Database::new();
    let object = |value| Object { value, refs: Vec::new() };
    database.oids.extend(1..=100);
    database.commit((1..=100).map(|identity| (identity, object(0))).collect(), false);
    // Seq 91, of the other client, changes the object of seq 10 again.
    for seq in 2..=100 {
        database
            .commit(State::from([(if seq == 91 { 10 } else { seq }, object(seq as u8))]), false);
    }
    let (selected, plan, fixed) = database.plan("2-95 --client 0 --except 20").unwrap();
    assert_eq!((selected.len(), plan.conflicts[0].cause), (46, Some(Seq(91))));
    assert_eq!(fixed, "2-94 --client=0 --except 10,20");
    assert_eq!(database.plan(&fixed).unwrap().0, plan.seqs);
    assert_eq!(database.plan("2-8 --except 4 6").unwrap().2, "2-3 5 7-8");
    for typo in ["--except 9", "--client 0 --client 2", "--class Nope"] {
        assert!(database.plan(&format!("2-8 {typo}")).is_err(), "{typo}");
    }
    let refusal = database.plan("2-100 --client 0").err().unwrap().to_string();
    assert!(refusal.contains("the client of seq 99. It is known for 100-100."), "{refusal}");
}
