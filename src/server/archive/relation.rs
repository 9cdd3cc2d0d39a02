//! Decides by hashes and positions how a replica's file is related to the newest folder of an archive.

use std::sync::Arc;

use packmaster_core::replica::{ReplicaError, ReplicaFile, SourceError, base_of, seal_of};
use packmaster_core::shelf::{Moment, Scan, ScanItem, SealInfo, rechain};
use packmaster_core::storage::DiskFile;
use packmaster_core::types::{Chain, Seq};

use super::folder::Folder;
use super::names::{BaseIdentity, FolderName, Piece};
use super::object::SealAndChainTip;
use super::upload;

use FileToFolderRelation::{Continues, Follows, GivenUp, Older, Unproved};

type Result<T> = std::result::Result<T, ReplicaError>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileToFolderRelation {
    /// The file begins with everything that the folder has.
    Continues,
    /// The file was derived from the folder's file by one or more packs.
    Follows,
    /// The folder reaches further than the file.
    Older,
    /// The file has commits of an earlier timeline that a rollback has discarded.
    GivenUp,
    /// None of the other relations can be verified.
    Unproved,
}

pub struct FileToArchive<'a> {
    pub replica: &'a ReplicaFile,
    pub base: &'a BaseIdentity,
    /// The last archived object, as in `ReplicaFile::archived`, or a later one.
    pub last_archived_object: Option<&'a str>,
    /// The folder's pieces up to this offset have been compared with the file.
    pub compared_to_offset: u64,
    /// A copy of the database may have written the folder, so the same origin proves nothing.
    pub has_rival: bool,
}

pub fn read_base_identity(file: &Arc<dyn DiskFile>) -> Result<BaseIdentity> {
    let (generation, hash) = base_of(file)?;
    let generation = generation.map(|number| number.0);
    Ok(BaseIdentity { generation, hash: hash.to_string()[..16].into() })
}

pub fn file_contains_piece(replica: &ReplicaFile, piece: &Piece) -> Result<bool> {
    Ok(piece.to <= replica.end
        && piece.matches_bytes(&upload::read_file_range(replica, piece.from, piece.to)?))
}

impl FileToArchive<'_> {
    /// The database id in the folder names of a timeline that begins with this file.
    pub fn database_id(&self) -> String {
        self.replica.origin.map_or(self.base.hash.clone(), |origin| origin.to_string()[..16].into())
    }

    /// Whether a rollback has discarded commits of this file. Such a file can still look like a continuation of the new
    /// timeline, as long as that timeline has no commits of its own.
    fn has_rolled_back_commits(&self, folder: &Folder) -> bool {
        let Some((old, piece)) = self.parse_last_archived() else { return false };
        let end = folder.last_known_piece().0.map_or(0, |last| last.to);
        let is_further = old.base == folder.name.base && piece.to > end;
        let is_later_generation = old.base.generation > folder.name.base.generation;
        old.timeline < folder.name.timeline && (is_further || is_later_generation)
    }

    pub fn relation_to_folder(&self, folder: &Folder) -> Result<FileToFolderRelation> {
        if self.has_rolled_back_commits(folder) {
            return Ok(GivenUp);
        }
        let (last_piece, summary) = folder.last_known_piece();
        let Some(last_piece) = last_piece else { return Ok(self.relation_by_name(&folder.name)) };
        if *self.base == folder.name.base {
            return self.relation_with_same_base(folder, &last_piece);
        }
        // The replica once had the folder's whole file, and has since only followed packs.
        let has_had = self.last_archived_object == Some(&format!("{}/{last_piece}", folder.name));
        let origin = self.replica.origin.map(|origin| origin.to_string());
        let is_same_cluster = origin.is_some() && origin == summary.origin && !self.has_rival;
        let Some(((seal, meta, _), last)) = seal_of(&self.replica.file)?.zip(summary.chain_tip())
        else {
            return Ok(if has_had { Follows } else { Unproved });
        };
        let is_next = seal.generation.0 == last.generation + 1;
        Ok(if seal.generation.0 < last.generation {
            Older
        } else if is_next && meta.is_restore() && seal.cut.0 < last.seq {
            // The transactions after the cut have lost their objects, so no chain leads from one file to the other.
            let is_proved = last.epoch == meta.epoch.0 && (has_had || is_same_cluster);
            if is_proved { Follows } else { Unproved }
        } else if is_next && seal.cut.0 <= last.seq {
            self.relation_across_pack(&seal, last)?
        } else if seal.generation.0 > last.generation
            && (seal.cut.0 >= last.seq && meta.epoch.0 >= last.epoch)
            && (has_had || is_same_cluster)
        {
            Follows
        } else {
            Unproved
        })
    }

    pub fn parse_last_archived(&self) -> Option<(FolderName, Piece)> {
        let (folder, piece) = self.last_archived_object?.split_once('/')?;
        FolderName::parse(folder).zip(Piece::parse(piece))
    }

    /// Decides by the folder's name alone, if nothing is left in the folder that could contradict the file.
    fn relation_by_name(&self, name: &FolderName) -> FileToFolderRelation {
        let was_in = self.parse_last_archived().map(|(folder, _)| folder);
        let was_in = was_in.filter(|folder| folder.timeline == name.timeline);
        let is_ours = name.database_id == Some(self.database_id())
            || was_in.as_ref().is_some_and(|folder| folder.database_id == name.database_id);
        let ours = self.base.generation;
        let theirs = name.base.generation;
        if *self.base == name.base && (is_ours || ours > Some(1)) {
            Continues
        } else if was_in.as_ref() == Some(name) || (is_ours && ours > theirs) {
            Follows
        } else {
            Unproved
        }
    }

    fn relation_with_same_base(
        &self,
        folder: &Folder,
        last_piece: &Piece,
    ) -> Result<FileToFolderRelation> {
        let replica = self.replica;
        let summary = folder.last_known_piece().1;
        // A chain covers all bytes before it, so those need no comparison.
        let mut proved = 0;
        if let Some(tip) = summary.covering_chain().filter(|tip| tip.offset <= replica.end) {
            proved = tip.offset.saturating_sub(Chain::LEN as u64);
            let chain = Chain::from_slice(&upload::read_file_range(replica, proved, tip.offset)?);
            if chain != Chain::from_hex(&tip.chain) {
                return Ok(Unproved);
            }
        }
        let mut unread = folder.row_pieces(proved.max(self.compared_to_offset));
        let mut beyond = (last_piece.to > folder.end()).then_some(*last_piece);
        while let Some(piece) =
            unread.next_piece().map_err(SourceError::from)?.or_else(|| beyond.take())
            && piece.to <= replica.end
        {
            if !file_contains_piece(replica, &piece)? {
                return Ok(Unproved);
            }
        }
        Ok(if last_piece.to <= replica.end { Continues } else { Older })
    }

    /// Decides for a file of the next generation whose cut the folder reaches. The transactions after the cut are in
    /// both files. Re-chained onto the cut of the old file, they must give the folder's last chain.
    fn relation_across_pack(
        &self,
        seal: &SealInfo,
        last: &SealAndChainTip,
    ) -> Result<FileToFolderRelation> {
        let mut seq = seal.cut.0;
        let mut chain = seal.previous_chain;
        let scan = Scan::up_to(self.replica.file.clone(), self.replica.end).skipping_base();
        scan.at_moment(Some(Moment::Seq(Seq(last.seq)))).finish(&mut |found| {
            if let ScanItem::Chained { bytes, meta, .. } = found {
                seq = meta.seq.0;
                chain = rechain(&chain, bytes).chain;
            }
        })?;
        Ok(if seq < last.seq {
            Older
        } else if chain.to_string() == last.chain {
            Follows
        } else {
            Unproved
        })
    }
}
