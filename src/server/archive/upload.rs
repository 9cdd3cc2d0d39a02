//! Cuts the new part of a file into pieces, and uploads them.
//!
//! The file is read twice. A scan first verifies all new bytes by their chain, and names the pieces. Each piece is then
//! read again, compared with its name, written and read back.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use packmaster_core::replica::{ReplicaError, ReplicaFile, seal_of};
use packmaster_core::shelf::{Scan, ScanItem, ScanStepResult, TxMeta};

use super::names::{FolderName, Piece};
use super::object::{
    self, LastCompleteTransaction, PieceSummary, TransactionRef, get_piece, split_off_store_error,
};
use super::store::Store;

type Result<T> = std::result::Result<T, ReplicaError>;

/// The pieces that are missing from a folder.
pub struct PiecesToUpload {
    pub pieces: Vec<(Piece, PieceSummary)>,
    /// The time of the first transaction after the `later_than_us` that was passed to `plan`.
    pub first_newer_time_us: Option<u64>,
}

/// Plans the pieces that follow `after`, the folder's last piece. `summary` is that piece's, or that of an empty file.
/// Pieces end at multiples of `piece_bytes`, so that an interrupted upload, or another writer's, has the same ones.
pub fn plan(
    replica: &ReplicaFile,
    after: Option<Piece>,
    mut summary: PieceSummary,
    piece_bytes: u64,
    later_than_us: u64,
) -> Result<PiecesToUpload> {
    let mut plan = PiecesToUpload { pieces: Vec::new(), first_newer_time_us: None };
    let mut from = after.map_or(0, |piece| piece.to);
    if from >= replica.end {
        return Ok(plan);
    }
    let mut scan = match summary.state.as_ref().and_then(LastCompleteTransaction::to_resume_point) {
        Some(reached) => Scan::resume_from(replica.file.clone(), replica.end, &reached),
        None => Scan::up_to(replica.file.clone(), replica.end).expecting_chain()?,
    };
    // The states before and after the scan's last step.
    let mut before = scan.reached();
    let mut now = scan.reached();
    let mut first = summary.first_tx;
    let mut previous = after;
    // In a restored file, the transactions up to the seal's epoch are the previous file's history: no restore points.
    let restore = seal_of(&replica.file)?.map(|(_, meta, _)| meta).filter(TxMeta::is_restore);
    while from < replica.end {
        let to = replica.end.min((from / piece_bytes + 1) * piece_bytes);
        while scan.position().0 < to {
            // After the base, a step is one transaction.
            let budget = if now.is_some() { 1 } else { to - scan.position().0 };
            let progress = scan.step(budget, &mut |found| {
                if let ScanItem::Seal { meta, .. } | ScanItem::Chained { meta, .. } = found
                    && restore.is_none_or(|seal| meta.epoch > seal.epoch)
                {
                    let first = first.get_or_insert(TransactionRef { seq: meta.seq.0, time_us: 0 });
                    if first.time_us == 0 {
                        first.time_us = meta.time_us;
                    }
                    if meta.time_us > later_than_us {
                        plan.first_newer_time_us.get_or_insert(meta.time_us);
                    }
                }
            })?;
            if !matches!(progress, ScanStepResult::More) && scan.position().0 < replica.end {
                return Err(scan.corrupt("a transaction is not complete any more").into());
            }
            before = now;
            now = scan.reached();
        }
        let reached = [now, before].into_iter().flatten().find(|reached| reached.end <= to);
        summary.first_tx = first;
        summary.state = reached.as_ref().map(LastCompleteTransaction::from_resume_point);
        let piece = Piece::new_after(previous.as_ref(), &read_file_range(replica, from, to)?);
        let current_us = if to == replica.end { summary.current_us } else { None };
        plan.pieces.push((piece, PieceSummary { current_us, ..summary.clone() }));
        from = to;
        previous = Some(piece);
    }
    Ok(plan)
}

pub fn read_file_range(replica: &ReplicaFile, from: u64, to: u64) -> Result<Vec<u8>> {
    let mut bytes = vec![0; (to - from) as usize];
    replica.file.read_at(from, &mut bytes)?;
    Ok(bytes)
}

pub struct Upload<'a> {
    pub store: &'a dyn Store,
    pub folder: &'a FolderName,
    /// An interrupted upload may have written some of the pieces. An intact one is not written again.
    pub may_have_pieces: bool,
    pub parallel_uploads: usize,
    /// As in `Writer`.
    pub uploaded_offset: &'a AtomicU64,
}

impl Upload<'_> {
    /// Uploads `pieces`, and returns the number of new bytes. The first piece of a file is written last.
    pub fn run(&self, replica: &ReplicaFile, pieces: &[(Piece, PieceSummary)]) -> Result<u64> {
        if let Some((piece, _)) = pieces.first() {
            self.uploaded_offset.store(piece.from, Ordering::Relaxed);
        }
        let (first, rest) = pieces.split_at(pieces.partition_point(|(piece, _)| piece.from == 0));
        Ok(self.upload_in_parallel(replica, rest)? + self.upload_in_parallel(replica, first)?)
    }

    fn upload_in_parallel(
        &self,
        replica: &ReplicaFile,
        pieces: &[(Piece, PieceSummary)],
    ) -> Result<u64> {
        let waiting = Mutex::new(pieces.iter());
        let waiting = || waiting.lock().expect("nothing panics while it holds the lock");
        let lane = || -> Result<u64> {
            let mut added = 0;
            loop {
                let Some((piece, summary)) = waiting().next() else { return Ok(added) };
                let uploaded = self.upload_piece(replica, piece, summary);
                added += uploaded.inspect_err(|_| *waiting() = [].iter())?;
                self.uploaded_offset.fetch_add(piece.len(), Ordering::Relaxed);
            }
        };
        std::thread::scope(|scope| {
            let others: Vec<_> =
                (1..self.parallel_uploads.min(pieces.len())).map(|_| scope.spawn(lane)).collect();
            let own = lane();
            let others =
                others.into_iter().map(|other| other.join().expect("a lane does not panic"));
            others.chain([own]).sum()
        })
    }

    fn upload_piece(
        &self,
        replica: &ReplicaFile,
        piece: &Piece,
        summary: &PieceSummary,
    ) -> Result<u64> {
        // An interrupted upload may have used other keys.
        if self.may_have_pieces
            && split_off_store_error(get_piece(self.store, self.folder, piece))?
                .is_ok_and(|(there, _)| there.recipients == summary.recipients)
        {
            return Ok(0);
        }
        let bytes = read_file_range(replica, piece.from, piece.to)?;
        if !piece.matches_bytes(&bytes) {
            let file = replica.file.name();
            let why = format!("{file} has changed at offset {} while it was read", piece.from);
            return Err(ReplicaError::Refused(why));
        }
        let name = piece.to_string();
        let object = object::encode_piece(self.store, self.folder, &name, summary, &bytes)?;
        drop(bytes);
        object::write_and_read_back(self.store, self.folder, &name, object)?;
        Ok(piece.len())
    }
}
