//! The record of the file that `leave` has written, by which a repeated `leave` knows that its work is done.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use crc32c::Crc32cWriter;
use serde::{Deserialize, Serialize};

use super::original::resolve;

const READ_BYTES: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StockFile {
    path: PathBuf,
    length: u64,
    crc32c: u32,
}

impl StockFile {
    pub fn of(path: &Path) -> io::Result<StockFile> {
        StockFile::of_first_bytes(path, u64::MAX)
    }

    /// Whether it is still at this path. A stock server may have appended to it.
    pub fn is_at(&self, path: &Path) -> bool {
        StockFile::of_first_bytes(path, self.length).is_ok_and(|found| found == *self)
    }

    fn of_first_bytes(path: &Path, length_max: u64) -> io::Result<StockFile> {
        let mut bytes = BufReader::with_capacity(READ_BYTES, File::open(path)?.take(length_max));
        let mut checksum = Crc32cWriter::new(io::sink());
        let length = io::copy(&mut bytes, &mut checksum)?;
        Ok(StockFile { path: resolve(path), length, crc32c: checksum.crc32c() })
    }
}
