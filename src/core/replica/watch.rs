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
    stamp: Option<Stamp>,
    own: Option<String>,
    /// Number of foreign changes that were seen, and how many of them came before the file was last found sound.
    changes: u64,
    cleared: u64,
    /// The file has been found sound since this object was made.
    is_trusted: bool,
    is_damaged: bool,
}

/// One read through the replica, up to where the file ended when the pass began.
pub(super) struct ReplicaScrubPass {
    /// The scan that verifies the chains; None for a plain file, which is compared with its source.
    scan: Option<Scan>,
    at: u64,
    end: u64,
    changes: u64,
}

impl ReplicaChangeDetector {
    fn now(&self) -> Option<String> {
        self.stamp.as_ref().and_then(|stamp| stamp())
    }

    /// Checks the stamp for foreign changes. To be called before the replica changes its own file.
    pub fn look(&mut self) {
        let now = self.now();
        self.changes += u64::from(self.own.is_some() && now != self.own);
        self.own = now;
    }

    pub fn after_own_changes(&mut self) {
        self.own = self.now();
    }

    pub fn trust(&mut self) {
        self.cleared = self.changes;
        self.is_trusted = true;
        self.is_damaged = false;
    }

    /// Whether the file must be read when it is opened, if its note has this stamp.
    pub fn is_changed_since(&mut self, noted: Option<&str>) -> bool {
        if self.is_damaged || self.changes > self.cleared {
            return true;
        }
        self.is_trusted |=
            self.stamp.is_none() || (noted.is_some() && noted == self.own.as_deref());
        !self.is_trusted
    }

    /// The stamp for a note; None while the file may have been changed.
    pub fn trusted_stamp(&self) -> Option<String> {
        if self.changes == self.cleared && !self.is_damaged { self.own.clone() } else { None }
    }
}

impl Replica {
    /// `stamp` returns a text that changes whenever anybody writes to the file with the replica's name.
    pub fn stamped_by(mut self, stamp: Box<dyn Fn() -> Option<String> + Send>) -> Replica {
        self.watch.stamp = Some(stamp);
        self
    }

    /// Whether something else has written to the replica since it was last read.
    pub fn is_doubtful(&self) -> bool {
        self.watch.changes > self.watch.cleared
    }

    /// Reads about `budget` more bytes of the replica; call it after a round. Returns whether that has ended a pass
    /// over the file. If the pass finds damage, the next round repairs it.
    pub fn reread(&mut self, source: &SharedSource, budget: u64) -> Result<bool, ReplicaError> {
        let Some(state) = &mut self.state else { return Ok(true) };
        let end = state.reached.end;
        let pass = state.pass.get_or_insert_with(|| ReplicaScrubPass {
            scan: state.reached.chain().map(|_| Scan::up_to(state.file.clone(), end)),
            at: 0,
            end,
            changes: self.watch.changes,
        });
        let is_sound = match (&mut pass.scan, &state.offer) {
            (Some(scan), _) => {
                let progress = scan.step(budget, &mut |_: ScanItem<'_>| {});
                pass.at = scan.position().0;
                matches!(progress, Ok(ScanStepResult::More))
                    || (progress.is_ok() && pass.at == pass.end)
            }
            (None, Some(offer)) => {
                let range = pass.at..pass.end.min(pass.at + budget);
                let mut ours = vec![0; (range.end - range.start) as usize];
                let theirs = locked(source).hashes(offer.id, range.clone(), budget)?;
                let read = state.file.read_at(range.start, &mut ours);
                pass.at = range.end;
                read.is_ok()
                    && theirs.is_none_or(|hash| hash == [Chain(Sha1::digest(&ours).into())])
            }
            // The source has less than the replica.
            (None, None) => return Ok(true),
        };
        if !is_sound {
            self.watch.is_damaged = true;
            self.state = None;
            return Ok(true);
        }
        let is_over = pass.at == pass.end;
        if is_over {
            self.watch.cleared = self.watch.cleared.max(pass.changes);
            state.pass = None;
        }
        Ok(is_over)
    }
}
