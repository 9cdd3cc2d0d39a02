//! The data files of a node that an undo reads, and the records in them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::replica::{SharedSource, Source, first_state, seal_of};
use packmaster_core::shelf::Moment;
use packmaster_core::storage::{DiskError, DiskFile};
use packmaster_core::types::{Chain, Generation, Oid, Seq};
use packmaster_server::past_objects::read_record;
use packmaster_server::system::lock;

use crate::client::Client;
use crate::tools::replicate::nodes::ClusterSource;
use crate::tools::source_file;

/// Records are fetched in blocks of this length, and so many of them are kept.
const BLOCK_BYTES: u64 = 32 << 10;
const BLOCKS_MAX: usize = 4096;

pub(super) struct DataFile {
    pub file: Arc<dyn DiskFile>,
    pub len: u64,
    pub generation: Generation,
    /// The last transaction whose objects are in the base, its time, and its chain in the previous file.
    pub cut: Seq,
    pub cut_us: u64,
    pub cut_chain: Chain,
    /// For the file of a restore: the first transaction after it, and the one whose state it has restored.
    pub restore: Option<(Seq, Seq)>,
    blocks: HashMap<u64, Vec<u8>>,
}

impl DataFile {
    /// `cut` is needed for an imported file, where transactions of stock Durus may lie between the base and the seal.
    pub fn open(
        file: Arc<dyn DiskFile>,
        generation: Generation,
        cut: Option<Seq>,
    ) -> Result<DataFile> {
        let (len, seal) = (file.len()?, seal_of(&file)?);
        let restored = seal.and_then(|(_, meta, _)| meta.restored_seq());
        let first = restored.map(|_| first_state(&file, len)).transpose()?.flatten();
        Ok(DataFile {
            cut: cut.or(seal.map(|(seal, ..)| seal.cut)).unwrap_or_default(),
            cut_us: seal.map_or(0, |(_, meta, _)| meta.time_us),
            cut_chain: seal.map_or_default(|(seal, ..)| seal.previous_chain),
            restore: first.map(|first| first.seq).zip(restored),
            blocks: HashMap::new(),
            file,
            len,
            generation,
        })
    }

    pub fn has_all_after(&self, moment: Moment) -> bool {
        match moment {
            Moment::Seq(seq) => self.cut <= seq,
            Moment::Time(time_us) => self.cut_us <= time_us,
        }
    }

    pub fn record(&mut self, oid: Oid, offset: u64) -> Result<Bytes> {
        read_record((oid, offset), self.len, |offset, bytes| self.read_at(offset, bytes))
    }

    fn read_at(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), DiskError> {
        let within = offset % BLOCK_BYTES;
        let start = offset - within;
        let block_len = BLOCK_BYTES.min(self.len.saturating_sub(start));
        if within + bytes.len() as u64 > block_len {
            return self.file.read_at(offset, bytes);
        }
        if !self.blocks.contains_key(&start) {
            if self.blocks.len() == BLOCKS_MAX {
                self.blocks.clear();
            }
            let mut block = vec![0; block_len as usize];
            self.file.read_at(start, &mut block)?;
            self.blocks.insert(start, block);
        }
        bytes.copy_from_slice(&self.blocks[&start][within as usize..][..bytes.len()]);
        Ok(())
    }
}

/// Opens the files that have the transactions after `moment`, oldest first.
pub(super) fn open_back_to(client: &Client, moment: Moment) -> Result<Vec<DataFile>> {
    let nodes = Arc::new(Mutex::new(ClusterSource::new(client.clone(), false)));
    let offers = lock(&nodes)
        .list_files_of_usable_node()
        .map_err(|why| anyhow!("no node has a file that a majority confirms as current ({why})"))?;
    let bases = lock(&nodes).provenance().unwrap_or_default().bases;
    let newest = offers.first().map_or(0, |offer| u64::from(offer.id));
    let source: SharedSource = nodes;
    let mut files: Vec<DataFile> = Vec::new();
    for (offer, generation) in offers.iter().zip((1..=newest).rev()) {
        if u64::from(offer.id) != generation {
            break;
        }
        let cut = bases.iter().find(|base| base.generation.0 == generation).map(|base| base.cut);
        let file = source_file::open_offered_file(&source, offer);
        files.insert(0, DataFile::open(file, Generation(generation), cut)?);
        if files[0].has_all_after(moment) {
            return Ok(files);
        }
    }
    let (cut, cut_us) = files.first().map_or_default(|file| (file.cut, file.cut_us));
    let wanted = match moment {
        Moment::Seq(seq) => format!("seq {}", seq.next()),
        Moment::Time(_) => "that time".to_owned(),
    };
    let time = exact_rfc3339(cut_us).map_or_default(|time| format!(" of {time}"));
    bail!(
        "{wanted} is from before a pack, and the node's files have only the transactions after seq {cut}{time}"
    )
}
