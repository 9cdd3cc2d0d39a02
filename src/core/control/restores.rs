//! Restores. A restore is a pack whose base is an earlier state, so it uses a pack's commands from the seal on.
//!
//! Commits continue while the base is built, and are discarded too: the new file has them without their objects
//! (`local_file::rechain`). So every transaction keeps its epoch and seq, and the election of the new generation
//! compares positions like any other. The restore takes effect exactly at that election. An election for any other
//! reason cancels the restore permanently, since whoever has confirmed it may not want it later.

use packmaster_proto::control::{self as pb, RestoreStart};

use super::DecisionKind;
use super::apply::{COUNTER_MAX, CommandResult, refuse_if, truncate_text};
use super::codec::decode_chain;
use super::state::{GENERATIONS_MAX, State};
use crate::types::{Generation, Seq};

impl State {
    /// The restore in progress; None if there is no pack in progress, or only an ordinary pack.
    pub fn restoring(&self) -> Option<&pb::Restore> {
        self.restores.running.as_ref()
    }

    /// The restore that created this generation, if any.
    pub(crate) fn restore_of(&self, generation: Generation) -> Option<&pb::Restore> {
        self.restores.done.iter().find(|restore| restore.generation == generation.0)
    }

    /// The restores that have taken effect, oldest first, as far as they are remembered.
    pub(crate) fn finished_restores(&self) -> &[pb::Restore] {
        &self.restores.done
    }

    /// The newest restore that has taken effect.
    pub(crate) fn last_restore(&self) -> Option<&pb::Restore> {
        self.restores.done.last()
    }

    /// Whether a restore after this generation may have made an oid refer to a different object.
    pub(crate) fn has_reused_oids_since(&self, generation: Generation) -> bool {
        self.restores.reused_in > generation.0
    }

    pub(super) fn on_restore_start(&mut self, at: u64, restore: &RestoreStart) -> CommandResult {
        let start_and_source = restore.start.as_ref().zip(restore.source.as_ref());
        let (start, source) = start_and_source.ok_or("the restore does not say what to restore")?;
        if source.generation != 0 {
            decode_chain("the chain of the state", &source.chain)?;
            let base_hash = decode_chain("the base hash of the state", &source.base_hash)?;
            let record = self.generation_record(Generation(source.generation));
            let is_ours = record.is_some_and(|record| record.base_hash == base_hash);
            refuse_if(!is_ours || source.seq >= COUNTER_MAX, || {
                format!("the cluster does not know that file of generation {}", source.generation)
            })?;
        }
        self.on_pack_start(at, start)?;
        let source = pb::RestoreSource { what: truncate_text(&source.what), ..source.clone() };
        let entry = self.history.back_mut().expect("the start was recorded");
        entry.kind_name = DecisionKind::RestoreStart.name().into();
        entry.why = truncate_text(&format!("{}, of {}", entry.why, source.what));
        let generation = start.generation;
        let source = Some(source);
        self.restores.running = Some(pb::Restore { generation, source, ..Default::default() });
        Ok(())
    }

    pub(super) fn on_restore_seal(&mut self, at: u64, sealed: &pb::RestoreSeal) -> CommandResult {
        refuse_if(self.restoring().is_none(), || "no restore is in progress".into())?;
        self.seal_pack(at, sealed.seal.as_ref().ok_or("the command has no seal")?)?;
        self.restores.running.as_mut().expect("checked above").reuses_oids = sealed.reuses_oids;
        Ok(())
    }

    /// Completes the running restore, if any, once its generation is elected. `floor` is the last transaction before
    /// the restore takes effect.
    pub(super) fn finish_restore(&mut self, at: u64, floor: Seq, asked_by: &str) {
        let Some(restore) = self.restores.running.take() else { return };
        let what = restore.source.as_ref().map_or("", |source| &source.what);
        let why = format!(
            "the present state is {what}; to take this back: packmaster ctl restore --at-seq {floor}"
        );
        self.add_history(at, DecisionKind::Restore, None, asked_by, &why);
        if restore.reuses_oids && !mutant!(ReusedOidsStayConnected) {
            self.restores.reused_in = restore.generation;
            self.clear_proxy_enrollments();
        }
        self.restores.done.push(restore);
        if self.restores.done.len() > GENERATIONS_MAX {
            self.restores.done.remove(0);
        }
    }

    /// Records `seq` in the newest restore if it is the first epoch start committed after that restore.
    pub(super) fn record_restore_opened_seq(&mut self, seq: Seq) {
        if let Some(restore) = self.restores.done.last_mut().filter(|last| last.opened_seq == 0) {
            restore.opened_seq = seq.0;
        }
    }
}
