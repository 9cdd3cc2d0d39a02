//! What `ctl backup` has told any node. The nodes pass it on with their heartbeats, and each keeps it on its disk.

use packmaster_proto::admin::ArchiveTurn;
use packmaster_proto::control::{BackupAttempts, NodeReport, RefusedBackup};
use serde::{Deserialize, Serialize};

use crate::admin::render::shorten;
use crate::types::Now;

/// The reason for a failed backup is in every heartbeat.
const REASON_CHARS_MAX: usize = 400;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct BackupNotes {
    /// The newest backup that has succeeded. The other fields concern later ones.
    pub last_wall_us: u64,
    pub refused: Option<RefusedBackup>,
    pub attempts: Option<BackupAttempts>,
}

impl BackupNotes {
    pub fn note_refusal(&mut self, why: &str, now: Now) {
        let why = shorten(why, REASON_CHARS_MAX);
        self.refused = Some(RefusedBackup { wall_us: now.wall_us, why });
    }

    /// Without a `failure`, a backup begins.
    pub fn note_attempt(&mut self, failure: Option<&str>, now: Now) {
        self.attempts.take_if(|attempts| attempts.wall_us <= self.last_wall_us);
        let first = BackupAttempts { first_wall_us: now.wall_us, ..BackupAttempts::default() };
        let attempts = self.attempts.get_or_insert(first);
        if let Some(why) = failure {
            (attempts.failed_wall_us, attempts.why) = (now.wall_us, shorten(why, REASON_CHARS_MAX));
        } else if attempts.failed_wall_us < attempts.wall_us {
            (attempts.failed_wall_us, attempts.why) = (attempts.wall_us, String::new());
        }
        attempts.wall_us = now.wall_us;
    }

    /// Adds what the disk and the other nodes know.
    pub fn merged(&self, disk: &ArchiveTurn, peers: &[&NodeReport], now: Now) -> BackupNotes {
        // A time in the future would hide all later backups.
        let times = peers.iter().map(|report| report.backup_wall_us);
        let times = times.chain([disk.backup_wall_us, self.last_wall_us]);
        let last_wall_us = times.filter(|wall_us| *wall_us <= now.wall_us).max().unwrap_or(0);
        let since_backup = last_wall_us.saturating_add(1)..=now.wall_us;
        let refused = peers
            .iter()
            .filter_map(|report| report.refused_backup.as_ref())
            .chain(disk.refused_backup.as_deref())
            .chain(&self.refused)
            .filter(|refused| since_backup.contains(&refused.wall_us))
            .max_by_key(|refused| refused.wall_us);
        let known = peers
            .iter()
            .filter_map(|report| report.backup_attempts.as_ref())
            .chain(disk.backup_attempts.as_deref())
            .chain(&self.attempts)
            .filter(|attempts| since_backup.contains(&attempts.wall_us));
        let firsts = known.clone().map(|attempts| attempts.first_wall_us);
        let first_wall_us = firsts.filter(|first| since_backup.contains(first)).min();
        let attempts = known.max_by_key(|attempts| attempts.wall_us).map(|newest| BackupAttempts {
            first_wall_us: first_wall_us.unwrap_or(newest.wall_us),
            ..newest.clone()
        });
        BackupNotes { last_wall_us, refused: refused.cloned(), attempts }
    }
}
