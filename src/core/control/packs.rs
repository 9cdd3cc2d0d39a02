//! Commands of packs, from the start to the agreed base. The election that ends a pack is in `apply`.

use packmaster_proto::control as pb;

use super::DecisionKind;
use super::apply::{AUTOMATIC, COUNTER_MAX, CommandResult, refuse_if, truncate_text};
use super::codec::{decode_built_base, decode_chain, decode_mark_result};
use super::refusal::{NO_MASTER, Refusal, refuse_as_outdated};
use super::state::{BuiltBase, LastPackEnd, OutvotedBuild, Pack, PackToRestart, State, VOTES_MIN};
use crate::types::{Generation, NodeId, PackId, Seq, bytes_text};

impl State {
    /// Counts a `PackReady` as a build: before `COMMAND_FORMAT` 2, a node with the agreed base sent no `PackBase`.
    pub(super) fn count_legacy_ready_as_build(&mut self, ready: &pb::PackReady) {
        if let Some(pack) = &mut self.pack
            && let Some(agreed) = pack.agreed_base()
        {
            pack.built_bases.entry(NodeId(ready.node)).or_insert(agreed);
        }
    }

    /// Any election except the generation switch cancels a pack, since a new master does not know the dead objects.
    pub(super) fn cancel_pack_for_election(&mut self, at: u64) {
        if mutant!(PackSurvivesElection) {
            return;
        }
        let Some(pack) = self.pack.take() else { return };
        if self.restores.running.take().is_some() {
            let why = "an election cancelled the restore, and nothing was restored";
            self.add_history(at, DecisionKind::RestoreCancelled, None, &pack.asked_by, why);
            self.last_pack_change_index = self.applied_index;
            return;
        }
        let why = format!("an election cancelled the pack to generation {}", pack.generation);
        self.add_history(at, DecisionKind::PackInterrupted, None, &pack.asked_by, &why);
        self.pack_to_restart = Some(PackToRestart { id: pack.id, asked_by: pack.asked_by });
        self.last_pack_change_index = self.applied_index;
    }

    pub(super) fn on_pack_start(&mut self, at: u64, start: &pb::PackStart) -> CommandResult {
        refuse_if(!self.is_open(), || NO_MASTER.into())?;
        if let Some(pack) = &self.pack {
            return Err(format!("the pack to generation {} is in progress", pack.generation).into());
        }
        let after = start.after;
        let changed = self.last_pack_change_index;
        if after != changed && !mutant!(LateStartTaken) {
            let reason = format!(
                "another pack was started, ended or cancelled since this one was asked for (at Raft index {changed}, \
                 known was {after})"
            );
            return refuse_as_outdated("history", reason);
        }
        let current = self.generation().expect("a master is open").number;
        let generation = Generation(start.generation);
        let follows = generation == current.next();
        refuse_if(!follows, || format!("generation {generation} does not follow {current}"))?;
        // Never store an empty `asked_by`: it would be lost when an election cancels the pack.
        let asked_by = truncate_text(or_automatic(&start.asked_by));
        let why = format!("generation {generation} is being built (pack {})", self.applied_index);
        self.add_history(at, DecisionKind::PackStart, None, &asked_by, &why);
        self.pack_to_restart = None;
        self.last_pack_change_index = self.applied_index;
        self.pack = Some(Pack {
            id: PackId(self.applied_index),
            generation,
            started_epoch: self.epoch,
            started_wall_us: at,
            asked_by,
            ..Pack::default()
        });
        Ok(())
    }

    /// The pack in progress, if it has this identity and belongs to the present epoch.
    fn matching_pack_mut(&mut self, id: u64, generation: u64) -> Result<&mut Pack, Refusal> {
        let epoch = self.epoch;
        let is_unnamed = id == 0 && !mutant!(PackIdentityNotChecked) && !mutant!(LateSealBuilt);
        refuse_if(is_unnamed, || "the command does not say which pack".into())?;
        let pack = self.pack.as_mut().filter(|pack| pack.generation.0 == generation);
        let pack =
            pack.ok_or_else(|| format!("no pack to generation {generation} is in progress"))?;
        let is_other_pack =
            pack.id.0 != id && !mutant!(PackIdentityNotChecked) && !mutant!(LateSealBuilt);
        refuse_if(is_other_pack, || {
            format!("the command is for pack {id}, but pack {} is in progress", pack.id)
        })?;
        let started = pack.started_epoch;
        refuse_if(started != epoch && !mutant!(PackSurvivesElection), || {
            format!("the pack belongs to epoch {started}, but the epoch is {epoch} now")
        })?;
        Ok(pack)
    }

    pub(super) fn on_pack_seal(&mut self, at: u64, command: &pb::PackSeal) -> CommandResult {
        refuse_if(self.restoring().is_some(), || "the pack in progress is a restore".into())?;
        self.seal_pack(at, command)
    }

    pub(super) fn seal_pack(&mut self, at: u64, command: &pb::PackSeal) -> CommandResult {
        let seal = decode_mark_result(command)?;
        let counts = [
            seal.cut_seq.0,
            seal.dead_count,
            seal.file_bytes,
            seal.kept_bytes,
            seal.bytes_since_last_pack,
        ];
        let absurd = counts.iter().any(|number| *number >= COUNTER_MAX);
        refuse_if(absurd, || "the seal has impossibly large numbers".into())?;
        let base = self.generation().map_or(Seq(0), |record| record.cut_seq);
        let pack = self.matching_pack_mut(command.pack, command.generation)?;
        refuse_if(pack.mark_result.is_some(), || "the pack is sealed already".into())?;
        let p = seal.mark_start_seq;
        let f = seal.cut_seq;
        let ordered = base <= p && p <= f;
        refuse_if(!ordered, || {
            format!("the mark at seq {p} and the cut at seq {f} are not in order after {base}")
        })?;
        let asked_by = pack.asked_by.clone();
        let why = format!(
            "{} unreachable objects will be removed; the packed data ends at seq {f}",
            seal.dead_count
        );
        let garbage = u128::from(seal.file_bytes.saturating_sub(seal.kept_bytes));
        let unreachable = garbage.saturating_sub(command.replaced_bytes.into());
        let share = unreachable * 1000 / u128::from(seal.bytes_since_last_pack.max(1));
        let garbage_permille = (seal.bytes_since_last_pack != 0).then_some(share.min(1000) as u64);
        pack.mark_result = Some(seal);
        pack.sealed_wall_us = at;
        self.garbage_permille = garbage_permille.unwrap_or(self.garbage_permille);
        self.add_history(at, DecisionKind::PackSeal, None, &asked_by, &why);
        Ok(())
    }

    /// Records a node's report of the base that it has built. The first reported base is agreed until two nodes have
    /// built a different base. So a node with a broken disk fails alone, and the pack continues.
    pub(super) fn on_base_built(&mut self, at: u64, base: &pb::PackBase) -> CommandResult {
        let built = decode_built_base(base)?;
        let node = NodeId(base.node);
        self.check_is_member(node)?;
        let pack = self.matching_pack_mut(base.pack, base.generation)?;
        refuse_if(pack.mark_result.is_none(), || "the pack is not sealed".into())?;
        let is_repeated = pack.built_bases.insert(node, built) == Some(built);
        refuse_if(is_repeated, || format!("node {node} has already reported this base"))?;
        if pack.base_hash.is_none() {
            pack.set_agreed_base(built, at);
            let asked_by = pack.asked_by.clone();
            let BuiltBase { base_hash, base_len, .. } = built;
            let name = self.member_name(node);
            let why =
                format!("{name} was the first to build the base {base_hash} of {base_len} bytes");
            self.add_history(at, DecisionKind::PackBase, Some(node), &asked_by, &why);
        }
        self.tally_base_votes(at);
        Ok(())
    }

    /// Replaces the agreed base if another one has more votes and at least `VOTES_MIN`. Nodes without the agreed base
    /// are no longer ready.
    fn tally_base_votes(&mut self, at: u64) {
        let Some(pack) = self.pack.as_mut() else { return };
        if let Some(base) = pack.base_outvoting_agreed()
            && !mutant!(FirstBaseForGood)
        {
            pack.set_agreed_base(base, at);
            pack.ready.retain(|node| pack.built_bases.get(node) == Some(&base));
        }
        let Some(agreed) =
            pack.agreed_base().filter(|agreed| pack.count_builders_of(agreed) >= VOTES_MIN)
        else {
            return;
        };
        let generation = pack.generation;
        let asked_by = pack.asked_by.clone();
        let (right, wrong): (Vec<_>, Vec<_>) =
            pack.built_bases.clone().into_iter().partition(|(_, built)| *built == agreed);
        right.iter().for_each(|(node, _)| _ = self.outvoted_builds.remove(node));
        let others: Vec<String> = right.iter().map(|(node, _)| self.member_name(*node)).collect();
        for (node, built) in wrong {
            let base_hash = built.base_hash;
            let is_same =
                |odd: &OutvotedBuild| odd.generation == generation && odd.base_hash == base_hash;
            if self.outvoted_builds.get(&node).is_some_and(is_same) {
                continue;
            }
            self.outvoted_builds.insert(node, OutvotedBuild { generation, base_hash, wall_us: at });
            let why = format!(
                "{} built base {base_hash}, but {} built {}: the disk or memory of {0} is probably faulty; check or \
                 replace it",
                self.member_name(node),
                others.join(" and "),
                agreed.base_hash,
            );
            self.add_history(at, DecisionKind::PackBaseOutvoted, Some(node), &asked_by, &why);
        }
    }

    pub(super) fn on_pack_ready(&mut self, at: u64, ready: &pb::PackReady) -> CommandResult {
        let node = NodeId(ready.node);
        let has = decode_chain("the base hash", &ready.base_hash)?;
        self.check_is_member(node)?;
        let pack = self.matching_pack_mut(ready.pack, ready.generation)?;
        let agreed = pack.agreed_base().ok_or("no base is agreed")?;
        let built = pack.built_bases.get(&node);
        let right = has == agreed.base_hash && built == Some(&agreed);
        refuse_if(!right, || {
            format!("node {node} has base {has}, but {} is agreed", agreed.base_hash)
        })?;
        refuse_if(pack.ready.contains(&node), || format!("node {node} is already ready"))?;
        pack.ready.insert(node);
        pack.last_node_ready_wall_us = at;
        Ok(())
    }

    pub(super) fn on_pack_cancel(&mut self, at: u64, cancel: &pb::PackCancel) -> CommandResult {
        let id = PackId(cancel.pack);
        refuse_if(id == PackId(0), || "the command does not say which pack".into())?;
        let next = self.generation().map(|record| record.number.next().0);
        // This includes a cancelled pack that is due to start again.
        let present = if next == Some(cancel.generation) { self.cancellable() } else { None };
        let present = present
            .ok_or_else(|| format!("no pack to generation {} is in progress", cancel.generation))?;
        if present != id && !mutant!(LateCancelTaken) {
            let reason = format!(
                "the request was to cancel pack {id}, but pack {present} is in progress now"
            );
            return refuse_as_outdated("history", reason);
        }
        self.pack = None;
        self.pack_to_restart = None;
        self.last_pack_change_index = self.applied_index;
        self.last_pack_end = LastPackEnd { ended_wall_us: at, failed: true };

        let why = format!("{} (pack {present})", cancel.why);
        let restore = self.restores.running.take();
        let kind = restore.map_or(DecisionKind::PackCancel, |_| DecisionKind::RestoreCancelled);
        self.add_history(at, kind, None, or_automatic(&cancel.asked_by), &why);
        Ok(())
    }
}

fn or_automatic(asked_by: &str) -> &str {
    if asked_by.is_empty() { AUTOMATIC } else { asked_by }
}

/// Summarizes a finished pack, for example ": mark 1.2 s, build 8.0 s, switch 0.1 s", followed by the sizes.
/// The times come from the proposers' clocks.
pub(super) fn finished_pack_summary(pack: &Pack, at: u64) -> String {
    let seconds = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e6;
    let readied = pack.last_node_ready_wall_us;
    let times = format!(
        ": mark {:.1} s, build {:.1} s, switch {:.1} s",
        seconds(pack.started_wall_us, pack.sealed_wall_us),
        seconds(pack.sealed_wall_us, readied),
        seconds(readied, at)
    );
    let Some(seal) = pack.mark_result.as_ref().filter(|seal| seal.file_bytes != 0) else {
        return times;
    };
    format!(
        "{times}; a file of {} became {} of packed data",
        bytes_text(seal.file_bytes),
        bytes_text(pack.base_len)
    )
}
