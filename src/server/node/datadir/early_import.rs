//! Copies the file to import while `serve` still listens for former members.
//!
//! The copy gets its name only after the listening has ended. Until then, an interrupted command leaves no database.

use std::fs::File;
use std::sync::Arc;

use packmaster_core::datadir::import::UnnamedCopy;
use packmaster_core::storage::checked::CheckedDisk;
use slog::Logger;

use super::prepare::{self, PrepareError};
use crate::config::Config;
use crate::disk::posix::DirLock;

/// The node itself imports a longer file, because it shows its progress, and the seconds that are saved matter little.
const FILE_BYTES_MAX: u64 = 2 << 30;

/// A copy in a new data directory, which stays locked.
pub struct EarlyImport {
    locked: (Arc<CheckedDisk>, DirLock),
    copy: UnnamedCopy,
    /// Its lock keeps a stock server from committing what the copy lacks.
    _source: File,
}

impl EarlyImport {
    /// Creates the data directory. None leaves the import to the node, which also reports what has failed here.
    pub fn begin(config: &Config) -> Option<EarlyImport> {
        let mut source = prepare::open_unless_server_holds(config.import.as_ref()?).ok()?;
        let len = Some(source.metadata().ok()?.len()).filter(|len| *len <= FILE_BYTES_MAX)?;
        let locked = prepare::lock(config).ok()?;
        let copy = UnnamedCopy::make(&*locked.0, &mut source, len).ok()?;
        Some(EarlyImport { locked, copy, _source: source })
    }

    pub fn discard(self) {
        UnnamedCopy::remove_file(&*self.locked.0);
    }

    pub(crate) fn finish(
        self,
        config: &Config,
        new_disk: [u8; 16],
        log: &Logger,
    ) -> Result<(), PrepareError> {
        prepare::prepare_locked(self.locked, Some(self.copy), config, new_disk, log).map(drop)
    }
}
