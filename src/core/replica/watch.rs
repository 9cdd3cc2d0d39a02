//! Notices changes that something else has made to the replica.
//!
//! A write by another program changes the file's *stamp*, such as its ctime. Then the next run reads the whole file.
//! Damage by the disk changes no stamp, so a follower also reads its replica slowly, again and again.

use sha1::{Digest, Sha1};

use super::{Replica, ReplicaError, SharedSource, locked};
use crate::shelf::{Scan, ScanItem, ScanStepResult};
use crate::types::Chain;

type Stamp = Box<dyn Fn() -> Option<String> + Send>;

/// Detects changes that another program has made to the replica, and remembers whether the file is trusted.
#[derive(Default)]
pub(super) struct ReplicaChangeDetector {
    stamp_reader: Option<Stamp>,
    own_stamp: Option<String>,
    /// Number of foreign changes that were seen, and how many of them came before the file was last found sound.
    external_change_count: u64,
    changes_at_last_verify: u64,
    /// The file has been found sound since this object was made.
    is_trusted: bool,
    has_scrub_found_damage: bool,
}

/// One read through the replica, up to where the file ended when the pass began.
pub(super) struct ReplicaScrubPass {
    /// The scan that verifies the chains; None for a plain file, which is compared with its source.
    scan: Option<Scan>,
    checked_offset: u64,
    end_offset: u64,
    change_count_at_start: u64,
}

impl ReplicaChangeDetector {
    fn current_stamp(&self) -> Option<String> {
        self.stamp_reader.as_ref().and_then(|stamp| stamp())
    }

    /// Checks the stamp for foreign changes. To be called before the replica changes its own file.
    pub fn detect_external_change(&mut self) {
        let now = self.current_stamp();
        self.external_change_count += u64::from(self.own_stamp.is_some() && now != self.own_stamp);
        self.own_stamp = now;
    }

    pub fn record_stamp_after_own_change(&mut self) {
        self.own_stamp = self.current_stamp();
    }

    pub fn mark_verified(&mut self) {
        self.changes_at_last_verify = self.external_change_count;
        self.is_trusted = true;
        self.has_scrub_found_damage = false;
    }

    /// Whether the file must be read when it is opened, if its note has this stamp.
    pub fn must_reread_at_open(&mut self, noted: Option<&str>) -> bool {
        if self.has_scrub_found_damage || self.external_change_count > self.changes_at_last_verify {
            return true;
        }
        self.is_trusted |=
            self.stamp_reader.is_none() || (noted.is_some() && noted == self.own_stamp.as_deref());
        !self.is_trusted
    }

    /// The stamp for a note; None while the file may have been changed.
    pub fn trusted_stamp(&self) -> Option<String> {
        let is_unchanged = self.external_change_count == self.changes_at_last_verify;
        if is_unchanged && !self.has_scrub_found_damage { self.own_stamp.clone() } else { None }
    }
}

impl Replica {
    /// `stamp` returns a text that changes whenever anybody writes to the file with the replica's name.
    pub fn stamped_by(mut self, stamp: Box<dyn Fn() -> Option<String> + Send>) -> Replica {
        self.change_detector.stamp_reader = Some(stamp);
        self
    }

    /// Whether something else has written to the replica since it was last read.
    pub fn is_doubtful(&self) -> bool {
        self.change_detector.external_change_count > self.change_detector.changes_at_last_verify
    }

    /// Reads about `budget` more bytes of the replica; call it after a round. Returns whether that has ended a pass
    /// over the file. If the pass finds damage, the next round repairs it.
    pub fn reread(&mut self, source: &SharedSource, budget: u64) -> Result<bool, ReplicaError> {
        let Some(state) = &mut self.open_state else { return Ok(true) };
        let end_offset = state.verified_end.end;
        let pass = state.running_scrub.get_or_insert_with(|| ReplicaScrubPass {
            scan: state.verified_end.chain().map(|_| Scan::up_to(state.file.clone(), end_offset)),
            checked_offset: 0,
            end_offset,
            change_count_at_start: self.change_detector.external_change_count,
        });
        let is_sound = match (&mut pass.scan, &state.matching_source_file) {
            (Some(scan), _) => {
                let progress = scan.step(budget, &mut |_: ScanItem<'_>| {});
                pass.checked_offset = scan.position().0;
                matches!(progress, Ok(ScanStepResult::More))
                    || (progress.is_ok() && pass.checked_offset == pass.end_offset)
            }
            (None, Some(offer)) => {
                let range = pass.checked_offset..pass.end_offset.min(pass.checked_offset + budget);
                let mut ours = vec![0; (range.end - range.start) as usize];
                let theirs = locked(source).hashes(offer.id, range.clone(), budget)?;
                let read = state.file.read_at(range.start, &mut ours);
                pass.checked_offset = range.end;
                read.is_ok()
                    && theirs.is_none_or(|hash| hash == [Chain(Sha1::digest(&ours).into())])
            }
            // The source has less than the replica.
            (None, None) => return Ok(true),
        };
        if !is_sound {
            self.change_detector.has_scrub_found_damage = true;
            self.open_state = None;
            return Ok(true);
        }
        let is_over = pass.checked_offset == pass.end_offset;
        if is_over {
            self.change_detector.changes_at_last_verify =
                self.change_detector.changes_at_last_verify.max(pass.change_count_at_start);
            state.running_scrub = None;
        }
        Ok(is_over)
    }
}
