//! Stores what the core knows of backups in the data directory, for the next start.

use std::path::{Path, PathBuf};

use packmaster_proto::admin::{ArchiveOrders, ArchiveTurn};
use packmaster_proto::control::{BackupAttempts, RefusedBackup};
use prost::Message;

use crate::disk::durable;

/// The time of the newest backup, in microseconds since 1970.
const LAST_BACKUP_TIME_FILE: &str = "last-backup";
/// The newest `RefusedBackup`, and the `BackupAttempts`. They mean nothing once a later backup has succeeded.
const REFUSED_BACKUP_FILE: &str = "refused-backup";
const BACKUP_ATTEMPTS_FILE: &str = "backup-attempts";

pub(super) struct StoredBackupNotes {
    time_file: PathBuf,
    last_wall_us: u64,
    refused: StoredMessage<RefusedBackup>,
    attempts: StoredMessage<BackupAttempts>,
}

struct StoredMessage<T> {
    file: PathBuf,
    message: Option<T>,
}

impl<T: Message + Default + PartialEq> StoredMessage<T> {
    fn read(file: PathBuf) -> StoredMessage<T> {
        let message = std::fs::read(&file).ok().and_then(|bytes| T::decode(&bytes[..]).ok());
        StoredMessage { file, message }
    }

    /// The disk may be full, so a failed write is repeated in the next turn.
    fn store(&mut self, new: Option<T>) {
        if let Some(message) = new.as_ref().filter(|_| new != self.message)
            && durable::write(&self.file, message.encode_to_vec(), 0o600).is_ok()
        {
            self.message = new;
        }
    }
}

impl StoredBackupNotes {
    pub fn read(directory: &Path) -> StoredBackupNotes {
        let time_file = directory.join(LAST_BACKUP_TIME_FILE);
        let time = std::fs::read_to_string(&time_file).unwrap_or_default();
        StoredBackupNotes {
            last_wall_us: time.trim().parse().unwrap_or(0),
            time_file,
            refused: StoredMessage::read(directory.join(REFUSED_BACKUP_FILE)),
            attempts: StoredMessage::read(directory.join(BACKUP_ATTEMPTS_FILE)),
        }
    }

    /// A turn that has only the notes.
    pub fn to_turn(&self) -> ArchiveTurn {
        ArchiveTurn {
            backup_wall_us: self.last_wall_us,
            refused_backup: self.refused.message.clone().map(Box::new),
            backup_attempts: self.attempts.message.clone().map(Box::new),
            ..ArchiveTurn::default()
        }
    }

    /// Takes the notes out of `orders`, and stores what is new.
    pub fn take_from(&mut self, orders: &mut ArchiveOrders) {
        let wall_us = std::mem::take(&mut orders.backup_wall_us);
        if wall_us > self.last_wall_us {
            self.last_wall_us = wall_us;
            // A failed write is tolerable: the other nodes also remember the time of the backup.
            let _ = durable::write(&self.time_file, format!("{wall_us}\n"), 0o600);
        }
        self.refused.store(orders.refused_backup.take());
        self.attempts.store(orders.backup_attempts.take());
    }
}
