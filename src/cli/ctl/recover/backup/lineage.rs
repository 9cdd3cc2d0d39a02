//! Decides by its hashes whether a backup is of this database. Its name may have no origin, or that of a copy.
//!
//! A chain identifies all bytes before it. So a backup is an earlier state of this database if a file of the cluster,
//! or another of its backups, has the same chain at the same offset. If no such file is left, the cluster's record of
//! its generations decides. The first base proves nothing: databases that began empty or with the same file share it.

use std::path::{Path, PathBuf};

use packmaster_core::replica::{
    FileOffer, GenerationDescriptor, Origin, SharedSource, base_of, locked,
};
use packmaster_core::shelf::{Moment, Scan};
use packmaster_core::storage::DiskFile;
use packmaster_core::types::{Chain, Generation, Seq};
use packmaster_proto::control::Restore;
use packmaster_server::node::admin::restore::commits::EarlierRestoreSeqs;

use super::transfer::TransferPlan;
use crate::tools::last::LastTransaction;
use crate::tools::open_read_only;

/// A backup file that ends with a chained transaction. Backups are ordered by their state, and then by name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Backup {
    last_tx: LastTransaction,
    pub name: String,
    path: PathBuf,
}

/// The cluster's files and its record of generations and restores, against which backups are checked.
pub(super) struct LineageChecker<'a> {
    cluster_files: SharedSource,
    plan: &'a TransferPlan,
    earlier_restores: EarlierRestoreSeqs,
}

impl Backup {
    pub fn open(path: &Path) -> Option<Backup> {
        let file = open_read_only(path).ok()?;
        let last_tx = read_last_transaction(&*file, file.len().ok()?)?;
        Some(Backup { last_tx, name: file.name().to_owned(), path: path.to_owned() })
    }

    pub fn last_seq(&self) -> Seq {
        self.last_tx.seq
    }

    fn generation_and_base_hash(&self) -> Option<(Generation, Chain)> {
        let (generation, hash) = base_of(&open_read_only(&self.path).ok()?).ok()?;
        Some((generation?, hash))
    }

    fn has_as_prefix(&self, other: &Backup) -> bool {
        let Ok(file) = open_read_only(&self.path) else { return false };
        read_last_transaction(&*file, other.last_tx.len) == Some(other.last_tx)
    }

    /// The chain of the backup's transaction at which the pack for `next` was cut.
    fn chain_at_pack_cut(&self, next: &GenerationDescriptor) -> Option<Chain> {
        let scan = Scan::up_to(open_read_only(&self.path).ok()?, self.last_tx.len);
        let mut scan = scan.skipping_base().at_moment(Some(Moment::Seq(next.cut)));
        scan.finish(&mut |_| {}).ok()?;
        scan.sealed().map(|(_, tip)| tip.chain)
    }
}

impl<'a> LineageChecker<'a> {
    /// `restores` must be ordered oldest first.
    pub fn new(source: SharedSource, plan: &'a TransferPlan, restores: &[Restore]) -> Self {
        let seqs_of = |restore: &Restore| {
            let first = Some(restore.opened_seq).filter(|seq| *seq > 0).unwrap_or(u64::MAX);
            // The seq is 0 for a state from a file, which need not have any of the cluster's commits.
            (Seq(first), Seq(restore.source.as_ref().map_or(0, |source| source.seq)))
        };
        let restores = EarlierRestoreSeqs(restores.iter().rev().map(seqs_of).collect());
        LineageChecker { cluster_files: source, plan, earlier_restores: restores }
    }

    /// Whether `backup` has commits that a restore has discarded. It may then be their only copy.
    pub fn has_discarded_commits(&self, backup: &Backup) -> bool {
        self.earlier_restores.is_commit_discarded(backup.last_tx.seq)
    }

    pub fn cluster_id(&self) -> Option<Origin> {
        self.plan.provenance.origin
    }

    /// Whether `backup` is from before a rescue or an accepted loss. It may then be the only copy of the lost commits.
    pub fn predates_rescue_or_loss(&self, backup: &Backup) -> bool {
        self.plan.provenance.rollback.is_some_and(|rollback| backup.last_tx.epoch < rollback)
    }

    /// Whether `backup` is verified to be an earlier state of this database. False also if a file of the cluster cannot
    /// be read. `proved` are the backups that are already verified.
    pub fn is_proven_ancestor<'b>(
        &self,
        backup: &Backup,
        mut proved: impl Iterator<Item = &'b Backup>,
    ) -> bool {
        // The backup ends with the seal of a first generation, which proves nothing.
        if backup.last_tx.time_us == 0 {
            return false;
        }
        if proved.any(|known| known.has_as_prefix(backup)) {
            return true;
        }
        let in_file = |file| {
            LastTransaction::read_from_source(
                &mut *locked(&self.cluster_files),
                file,
                backup.last_tx.len,
            )
        };
        for file in &self.plan.files {
            match in_file(file) {
                Ok(last) if last == Some(backup.last_tx) => return true,
                Ok(_) => {}
                Err(_) => return false,
            }
        }
        !self.predates_rescue_or_loss(backup) && self.matches_past_generation(backup)
    }

    /// Whether `backup` is verified to be no earlier state than `newest`. A copy on another host makes such backups.
    pub fn has_diverged(&self, backup: &Backup, newest: &Backup) -> bool {
        let last = backup.last_tx;
        if last.seq > newest.last_tx.seq {
            return true;
        }
        let Some((generation, base_hash)) = backup.generation_and_base_hash() else { return false };
        if generation.0 > u64::from(self.plan.files[0].id)
            || self.recorded_base(generation.0).is_some_and(|base| base.base_hash != base_hash)
        {
            return true;
        }
        // After the cut, a node's older file may be incomplete.
        if let Some(next) = self.recorded_base(generation.0.saturating_add(1))
            && last.seq >= next.cut
        {
            return next.cut.0 > 0
                && backup.chain_at_pack_cut(next).is_some_and(|chain| chain != next.cut_chain);
        }
        let is_newest = |file: &FileOffer| file.id == self.plan.files[0].id;
        let mut files =
            self.plan.files.iter().filter(|file| is_newest(file) || file.len >= last.len);
        let Some(file) = files.find(|file| u64::from(file.id) == generation.0) else {
            return false;
        };
        LastTransaction::read_from_source(&mut *locked(&self.cluster_files), file, last.len)
            .is_ok_and(|found| found != Some(last))
    }

    fn recorded_base(&self, generation: u64) -> Option<&GenerationDescriptor> {
        self.plan.provenance.bases.iter().find(|base| base.generation == Generation(generation))
    }

    fn matches_past_generation(&self, backup: &Backup) -> bool {
        let Some((generation, base_hash)) = backup.generation_and_base_hash() else { return false };
        let known = |number| self.recorded_base(number);
        let Some(next) = known(generation.0.saturating_add(1)) else { return false };
        if backup.last_tx.seq >= next.cut && next.cut.0 > 0 {
            return backup.chain_at_pack_cut(next) == Some(next.cut_chain);
        }
        // If a node still has this generation, its file would have matched a genuine backup up to the cut.
        let is_refuted = self.plan.files.iter().any(|file| u64::from(file.id) == generation.0);
        // With a generation before it, the base was made by a pack of this cluster, and not imported.
        let is_packed_here = known(generation.0.saturating_sub(1)).is_some()
            && known(generation.0).is_some_and(|base| base.base_hash == base_hash);
        is_packed_here && !is_refuted
    }
}

fn read_last_transaction(file: &dyn DiskFile, len: u64) -> Option<LastTransaction> {
    LastTransaction::read(len, |offset, buf| file.read_at(offset, buf)).ok()?
}
