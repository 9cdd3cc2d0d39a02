//! `ctl rescue`: begins a new cluster when a majority of the disks is lost for good.
//!
//! `show` compares what is left, and says what may be lost with each choice. `apply` wants that figure typed. It only writes the
//! decision into the chosen directory; the node's next start carries it out (`node::rescue`).

mod survivor;

use std::fmt::Write;

use serde_json::json;

use super::client::Client;
use super::{Answer, Failure, refused};
use crate::admin::rfc3339;
use crate::admin::shell::quoted;
use crate::disk::posix::PosixDisk;
use crate::node::{identity, rescue};
use crate::proto::control::Rescue;
use crate::replication::quorum::majority;
use crate::shelf::{Kind, Shelf, ShelfError, TxMeta, parse, split_transactions};
use crate::storage::task::CURRENT;
use crate::types::{Epoch, Seq, Tip};
use survivor::{Directory, Is, Known, Survivor};

/// The old cluster may have gone on without the survivors. So epochs begin at the next multiple of this...
const EPOCHS: u64 = 1000;
/// ...member ids after this many unused ones, and oids as well.
const IDS_AHEAD: u64 = 100;
const OIDS_AHEAD: u64 = 1 << 20;
/// Only this many lost transactions are listed for people.
const SHOWN: usize = 10;

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show what each remaining node has, which one has most, and what may be lost
    #[command(after_help = "\
It changes nothing. Other members are asked by themselves, if a given one knows their addresses.
Example: packmaster ctl rescue show /var/lib/packmaster 10.0.0.2:3972")]
    Show {
        /// Data directories of stopped nodes on this host, and peer addresses of running ones
        #[arg(required = true, value_name = "DIR|HOST:PORT")]
        places: Vec<String>,
    },
    /// Make a stopped node's data the beginning of a new cluster, and give the old one up
    #[command(after_help = "\
`show` prints the command. The next start of the node begins the new cluster. The other members can join it with whatever disks
they have: packmaster ctl member replace NODE
Example: packmaster ctl rescue apply /var/lib/packmaster --accept-loss unknown")]
    Apply {
        /// The data directory to continue with
        dir: String,
        /// Further survivors to compare it with
        #[arg(value_name = "DIR|HOST:PORT")]
        others: Vec<String>,
        /// What is given up, as `show` says it
        #[arg(long, value_name = "LOSS")]
        accept_loss: Option<String>,
    },
}

/// All that is left of a cluster.
struct Remains {
    survivors: Vec<Survivor>,
    /// Members that do not answer.
    missing: Vec<String>,
}

/// What a cluster lacks that begins with a certain survivor.
struct MissingData {
    transactions: Vec<Lost>,
    /// Further ones must have existed, and no survivor has them.
    more: u64,
    /// There may be others, for this reason.
    open: Option<String>,
}

/// A transaction that only another survivor has.
struct Lost {
    meta: TxMeta,
    objects: usize,
    /// Who has it.
    at: String,
}

pub(super) fn run(client: &Client, verb: &Verb) -> Result<Answer, Failure> {
    match verb {
        Verb::Show { places } => show(&Remains::read(client, places)?),
        Verb::Apply { dir, others, accept_loss } => {
            let places: Vec<String> = [dir].into_iter().chain(others).cloned().collect();
            apply(client, &Remains::read(client, &places)?, accept_loss.as_deref())
        }
    }
}

impl Remains {
    fn read(client: &Client, places: &[String]) -> Result<Remains, Failure> {
        let mut survivors: Vec<Survivor> = Vec::new();
        let (mut missing, mut failure) = (Vec::new(), None);
        for place in places {
            match Survivor::read(client, place) {
                Ok(survivor) => survivors.push(survivor),
                Err(Failure::Unreachable(why)) => {
                    missing.push(place.clone());
                    failure.get_or_insert(Failure::Unreachable(why));
                }
                Err(other) => return Err(other),
            }
        }
        if let Some(failure) = failure.filter(|_| survivors.is_empty()) {
            return Err(failure);
        }
        let mut remains = Remains { survivors, missing: Vec::new() };
        for (name, peer) in remains.known().members {
            if remains.survivors.iter().any(|it| it.name == name) {
                continue;
            }
            match client.only(&peer).status() {
                Ok(status) if status.answered_by == name => {
                    remains.survivors.push(survivor::running(&peer, &status));
                }
                _ => {
                    missing.retain(|place| *place != peer);
                    remains.missing.push(name);
                }
            }
        }
        remains.missing.extend(missing);
        Ok(remains)
    }

    /// What the survivor with the newest epoch knows of the cluster.
    fn known(&self) -> Known {
        let all = self.survivors.iter().filter(|it| it.cluster.is_some());
        let newest = all.max_by_key(|it| it.epoch);
        newest.and_then(|it| it.cluster.clone()).unwrap_or_default()
    }

    fn best(&self) -> Option<&Survivor> {
        let usable = self.survivors.iter().filter(|it| it.tip.is_some());
        // Among equals, the first one that was given.
        usable.rev().max_by_key(|it| it.tip.map(|tip| tip.order()))
    }

    /// What is lost if the cluster continues with `chosen`.
    fn loss(&self, chosen: &Survivor, tip: Tip) -> Result<MissingData, Failure> {
        let others = || self.survivors.iter().filter(|it| it.place != chosen.place);
        let own = chosen.directory().and_then(|it| it.shelf.as_ref());
        let mut transactions: Vec<Lost> = Vec::new();
        let mut greatest = tip.seq;
        for other in others() {
            let shelf = other.directory().and_then(|it| it.shelf.as_ref());
            if let (Some(shelf), Some(own)) = (shelf, own) {
                for lost in lacking(own, shelf, &other.name).map_err(refused)? {
                    greatest = greatest.max(lost.meta.seq);
                    let is_known = transactions.iter().any(|it| it.meta == lost.meta);
                    if !is_known && lost.meta.kind == Kind::Commit {
                        transactions.push(lost);
                    }
                }
            }
        }
        transactions.sort_by_key(|lost| lost.meta.seq);
        // A master that was elected later had to have more, and so has another node if its history is the newer one.
        let newer = others().filter_map(|it| it.tip).filter(|it| it.order() > tip.order());
        let had = self.survivors.iter().map(|it| it.had);
        let seqs = newer.map(|tip| tip.seq).chain(had).max().unwrap_or_default();
        let more = seqs.0.saturating_sub(greatest.0);
        Ok(MissingData { transactions, more, open: self.open_question() })
    }

    /// How many of these members are left undamaged.
    fn whole(&self, names: &[String]) -> usize {
        let is_whole =
            |name: &&String| self.survivors.iter().any(|it| it.name == **name && it.is_whole());
        names.iter().filter(is_whole).count()
    }

    fn is_majority(&self) -> bool {
        let Known { voters, witnesses, .. } = self.known();
        let needed =
            if witnesses.is_empty() { majority(voters.len()) } else { voters.len().div_ceil(2) };
        self.knows_all_decisions() && self.whole(&voters) >= needed
    }

    /// Whether a majority of Raft's voters is left.
    fn knows_all_decisions(&self) -> bool {
        let voters = self.known().raft_voters;
        self.whole(&voters) >= majority(voters.len())
    }

    /// Why more may be lost than the survivors show; None if they show everything.
    fn open_question(&self) -> Option<String> {
        let Known { voters, is_local, witnesses, .. } = self.known();
        let whole = self.whole(&voters);
        // Fewer nodes than this need not have what a majority has acknowledged.
        let enough = voters.len() + 1 - majority(voters.len()).min(voters.len());
        match () {
            () if voters.is_empty() => Some("no survivor knows the members of the cluster".into()),
            () if is_local => {
                Some("with durability local, the master alone may have acknowledged commits".into())
            }
            () if whole == 0 && voters.len() == 1 => Some(format!(
                "{} was the only voter, so whatever it has committed alone is lost with its disk",
                voters[0]
            )),
            () if whole < enough => Some(format!(
                "{whole} of {} voters are left undamaged, and the others can have acknowledged commits without them",
                voters.len()
            )),
            () if !witnesses.is_empty() && !self.knows_all_decisions() => Some(
                "with the witness, a missing voter can have continued without the survivors".into(),
            ),
            () => None,
        }
    }
}

impl MissingData {
    /// What an administrator has to type.
    fn figure(&self) -> String {
        let known = self.transactions.len() as u64 + self.more;
        match (&self.open, known) {
            (None, known) => known.to_string(),
            (Some(_), 0) => "unknown".to_owned(),
            (Some(_), known) => format!("{known}-or-more"),
        }
    }

    fn text(&self) -> String {
        let mut text = match self.figure().as_str() {
            "0" => "nothing is lost".to_owned(),
            "unknown" => "it is not known whether anything is lost".to_owned(),
            _ => format!(
                "transactions that are lost: {}",
                self.transactions.len() as u64 + self.more
            ),
        };
        if let Some(why) = &self.open {
            let more = if self.figure() == "unknown" { "" } else { "; there may be more" };
            let _ = write!(text, "{more}: {why}");
        }
        for Lost { meta, objects, at } in self.transactions.iter().take(SHOWN) {
            let time = rfc3339(meta.time_us).unwrap_or_default();
            let (seq, id) = (meta.seq, meta.commit_id);
            let _ = write!(
                text,
                "\n  seq {seq} of {time}, {objects} objects, commit {id}: only {at} has it"
            );
        }
        let hidden = self.transactions.len().saturating_sub(SHOWN);
        if hidden > 0 {
            let _ = write!(text, "\n  and {hidden} more that other survivors have");
        }
        if self.more > 0 {
            let _ = write!(text, "\n  {} of which only the numbers are known", self.more);
        }
        text
    }

    fn json(&self) -> serde_json::Value {
        let lost = |it: &Lost| {
            json!({"seq": it.meta.seq.0, "epoch": it.meta.epoch.0, "time": rfc3339(it.meta.time_us),
                "commit_id": it.meta.commit_id.to_string(), "objects": it.objects, "only_on": it.at})
        };
        let transactions: Vec<_> = self.transactions.iter().map(lost).collect();
        json!({"accept_loss": self.figure(), "transactions": transactions, "more": self.more, "may_be_more": self.open})
    }
}

/// The transactions at the end of `theirs` that `ours` lacks. A transaction keeps its epoch, seq and commit id through packs.
fn lacking(ours: &Shelf, theirs: &Shelf, at: &str) -> Result<Vec<Lost>, ShelfError> {
    let mut from = theirs.tip().seq;
    while from > theirs.cut().max(ours.cut())
        && let Some(meta) = theirs.meta_at(from)?
        && ours.meta_at(from)? != Some(meta)
    {
        from = Seq(from.0 - 1);
    }
    let mut lost = Vec::new();
    let mut offset = theirs.end_of(from).unwrap_or(theirs.base_end());
    while offset < theirs.tip().offset {
        let data = theirs.read_range(offset, 1 << 20)?;
        for bytes in split_transactions(&data) {
            let bytes = bytes.expect("a verified file");
            let parsed = parse(bytes).expect("a verified file");
            lost.push(Lost { meta: parsed.meta, objects: parsed.records.len(), at: at.to_owned() });
            offset += bytes.len() as u64;
        }
    }
    Ok(lost)
}

fn show(remains: &Remains) -> Result<Answer, Failure> {
    let mut text = table(remains);
    if !remains.missing.is_empty() {
        let _ = write!(text, "\nno answer from {}", remains.missing.join(", "));
    }
    let (mut loss, mut next) = (serde_json::Value::Null, None);
    let best = remains.best();
    let tip = best.and_then(|best| best.tip).unwrap_or_default();
    for it in &remains.survivors {
        for (name, to) in it.orphans.iter().filter(|(_, to)| *to > tip.seq) {
            let _ = write!(
                text,
                "\n{} has transactions up to seq {to} in {name}, which were cut off",
                it.name
            );
        }
    }
    match best {
        _ if works(remains).is_some() => {
            let _ = write!(text, "\nThe cluster has a master: nothing has to be rescued.");
        }
        _ if remains.is_majority() => {
            let _ = write!(
                text,
                "\nThese nodes are a majority: the cluster continues when they run. Nothing has to be rescued."
            );
        }
        None => {
            let _ = write!(
                text,
                "\nNo survivor has a usable data file. Stop a node, put a backup in place of current.durus in its data directory (cp \
                 --remove-destination), and repeat this command with that directory."
            );
        }
        Some(best) => {
            let lost = remains.loss(best, tip)?;
            let _ = write!(
                text,
                "\n{} has most. If a new cluster begins with it, {}",
                best.name,
                lost.text()
            );
            let command = command(remains, best, &lost);
            if let Is::Running { .. } = best.is {
                let _ = write!(text, "\nStop {} first, and type this on its host.", best.name);
            }
            let _ = write!(text, "\nnext: {command}");
            (loss, next) = (lost.json(), Some(command));
        }
    }
    let survivors: Vec<_> = remains.survivors.iter().map(row).collect();
    let json = json!({
        "survivors": survivors, "missing": remains.missing, "best": best.map(|it| &it.name), "loss": loss, "next": next
    });
    Ok(Answer { text, json, code: 0 })
}

/// A running node that has a master.
fn works(remains: &Remains) -> Option<&Survivor> {
    remains.survivors.iter().find(|it| matches!(it.is, Is::Running { works: true, .. }))
}

fn command(remains: &Remains, chosen: &Survivor, loss: &MissingData) -> String {
    let dir = match &chosen.is {
        Is::Stopped(_) => chosen.place.clone(),
        Is::Running { data_dir, .. } => {
            data_dir.clone().unwrap_or_else(|| "/var/lib/packmaster".to_owned())
        }
    };
    // Running nodes are found by themselves.
    let stopped = remains.survivors.iter().filter(|it| it.directory().is_some());
    let others = stopped.map(|it| &it.place).filter(|place| **place != chosen.place);
    let places: Vec<String> = [&dir].into_iter().chain(others).map(|it| quoted(it)).collect();
    format!("packmaster ctl rescue apply {} --accept-loss {}", places.join(" "), loss.figure())
}

fn table(remains: &Remains) -> String {
    let mut table = comfy_table::Table::new();
    table.load_preset(comfy_table::presets::NOTHING);
    table.set_header(["NODE", "GENERATION", "EPOCH", "SEQ", "TIME", "STATE"]);
    for it in &remains.survivors {
        let tip = it.tip.unwrap_or_default();
        let state = match (&it.is, it.troubles.is_empty()) {
            (_, false) => it.troubles.join("; "),
            _ if it.is_witness() && it.tip.is_none() => "witness, without data".to_owned(),
            (Is::Stopped(_), true) => "stopped, verified".to_owned(),
            (Is::Running { .. }, true) => "running".to_owned(),
        };
        table.add_row([
            it.name.clone(),
            it.generation.to_string(),
            tip.epoch.to_string(),
            tip.seq.to_string(),
            it.time.clone().unwrap_or_default(),
            state,
        ]);
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
}

fn row(it: &Survivor) -> serde_json::Value {
    let orphan = |(name, to): &(String, Seq)| json!({"name": name, "to_seq": to.0});
    let orphans: Vec<_> = it.orphans.iter().map(orphan).collect();
    json!({
        "name": it.name, "place": it.place, "running": it.directory().is_none(), "generation": it.generation.0,
        "epoch": it.tip.map(|tip| tip.epoch.0), "seq": it.tip.map(|tip| tip.seq.0), "time": it.time,
        "verified_bytes": it.tip.map(|tip| tip.offset), "troubles": it.troubles, "orphans": orphans
    })
}

fn apply(client: &Client, remains: &Remains, accepted: Option<&str>) -> Result<Answer, Failure> {
    let chosen = &remains.survivors[0];
    let Some(Directory { file, shelf, state, is_decided, .. }) = chosen.directory() else {
        return Err(Failure::Refused(format!(
            "{} is a running node: stop it, and give its data directory, on its own host",
            chosen.place
        )));
    };
    if *is_decided {
        return Err(Failure::Refused(format!(
            "{} was chosen before: start its node, which begins the new cluster",
            chosen.place
        )));
    }
    if let Some(node) = works(remains) {
        return Err(Failure::Refused(format!(
            "the cluster has a master, as {} says: nothing has to be rescued. See `packmaster ctl status --node {}`",
            node.name, node.place
        )));
    }
    let Some(shelf) = shelf else {
        return Err(Failure::Refused(format!(
            "{} has no usable data file: {}",
            chosen.place,
            chosen.troubles.join("; ")
        )));
    };
    let loss = remains.loss(chosen, shelf.tip())?;
    let figure = loss.figure();
    if accepted != Some(&figure) {
        return Err(Failure::Refused(format!(
            "if a new cluster begins with {}, {}\nTo accept that, type: {}",
            chosen.name,
            loss.text(),
            command(remains, chosen, &loss)
        )));
    }
    let id = identity::new_uuid().map_err(refused)?;
    let states = || remains.survivors.iter().filter_map(|it| it.directory()?.state.as_ref());
    let epoch = remains.survivors.iter().map(|it| it.epoch).max().unwrap_or_default();
    let oids = states().map(|it| it.oid_limit()).chain([shelf.next_free()]).max();
    let last_node = states().map(|it| it.last_node()).max().unwrap_or_default();
    let decision = Rescue {
        id: id.to_vec().into(),
        epoch: next_epoch(epoch).0,
        oid_limit: oids.unwrap_or_default().0 + OIDS_AHEAD,
        last_node: last_node.0 + IDS_AHEAD,
        file: match file == CURRENT {
            false => file.clone(),
            // A copy that followed links. It gets a name of its own.
            true => format!("g{:08}-copy.durus", shelf.generation().0),
        },
        why: format!(
            "a new cluster begins with {} at seq {}; accepted loss: {figure}",
            chosen.name,
            shelf.tip().seq
        ),
        asked_by: client.asked_by().to_owned(),
        is_aside: false,
    };
    rescue::decide(&PosixDisk::new(&chosen.place), &decision).map_err(refused)?;
    // Without a Raft log, the new cluster may not know the old members, and cannot tell them that it has replaced theirs.
    let disks = match state {
        Some(_) => "with whatever disks they have",
        None => "with EMPTY data directories, since their old ones could continue the old cluster",
    };
    let text = format!(
        "Start {}: it begins the new cluster. Then start the other nodes, {disks}. `packmaster ctl status` shows the command that \
         lets each one in.",
        chosen.name
    );
    let json = json!({"outcome": "done", "message": text});
    Ok(Answer { text, json, code: 0 })
}

fn next_epoch(greatest: Epoch) -> Epoch {
    Epoch((greatest.0 / EPOCHS + 1) * EPOCHS)
}
