//! How much the disks lack of each other's files.

use super::Ledger;
use super::file::File;

impl Ledger {
    /// The bytes up to the transaction `seq` that the node's current file lacks. None if no current file of the same
    /// generation has that transaction.
    pub fn bytes_lacking(&self, node: usize, seq: u64) -> Option<u64> {
        let own = self.current_file(node)?;
        if self.last_seq(node) >= seq {
            return Some(0);
        }
        let files = (0..self.disks.len()).filter_map(|other| self.current_file(other));
        let end = files.filter(|file| file.seal == own.seal).find_map(|file| {
            let nth = file.txs.binary_search_by_key(&seq, |(seq, ..)| *seq).ok()?;
            Some(file.txs[nth].1)
        })?;
        Some(end.saturating_sub(own.len) as u64)
    }

    fn current_file(&self, node: usize) -> Option<&File> {
        let view = &self.disks[node];
        view.files.get(&view.current?)
    }
}
