//! This node's data files, for threads other than the core's. These threads see only committed transactions.

use std::sync::Arc;

use packmaster_core::replica::{Provenance, ReplicaError, first_state, seal_of};
use packmaster_core::shelf::{Moment, Scan, TxMeta};
use packmaster_core::storage::task::{FIRST, generation_of};
use packmaster_core::storage::{Disk, DiskFile};
use packmaster_core::types::{Chain, Generation, Seq};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, ListFiles, Outcome};
use tokio::runtime::Handle;

use super::admin_gateway::AdminGateway;

/// Lets another thread send requests to the core and read the core's files.
#[derive(Clone)]
pub(super) struct CoreClient {
    pub gateway: AdminGateway,
    pub runtime: Handle,
    /// The node's own disk handle, which verifies each read.
    pub disk: Arc<dyn Disk>,
}

impl CoreClient {
    pub fn request_blocking(&self, verb: Verb) -> Result<AdminReply, ReplicaError> {
        require_done(self.request_unchecked(verb)?)
    }

    /// Like `request_blocking`, but a refusal is returned as the reply.
    fn request_unchecked(&self, verb: Verb) -> Result<AdminReply, ReplicaError> {
        let request = AdminRequest { verb: Some(verb), ..AdminRequest::default() };
        // The runtime may shut down while this waits.
        let gateway = self.gateway.clone();
        let (answer, answered) = std::sync::mpsc::channel();
        self.runtime.spawn(async move { answer.send(gateway.ask_core(request).await) });
        answered.recv().map_err(|_| ReplicaError::Refused("the node is shutting down".into()))
    }

    /// Requests the list of files, with a ticket or 0. The reply may be a refusal.
    pub fn request_list(&self, ticket: u64) -> Result<AdminReply, ReplicaError> {
        self.request_unchecked(Verb::ListFiles(ListFiles { ticket, ..ListFiles::default() }))
    }
}

fn require_done(reply: AdminReply) -> Result<AdminReply, ReplicaError> {
    if reply.outcome() == Outcome::Done {
        Ok(reply)
    } else {
        Err(ReplicaError::Refused(reply.message))
    }
}

/// The file of one generation.
#[derive(Clone)]
pub(super) struct DataFile {
    pub generation: Generation,
    pub base_hash: Chain,
    pub file: Arc<dyn DiskFile>,
    /// For the current file, its committed length. An older file may end with transactions that were never committed.
    pub len: u64,
}

/// The data files. If `provenance` is confirmed, they contain every commit that was acknowledged before the request.
pub(super) struct CommittedDataFiles {
    /// Never empty.
    pub files_newest_first: Vec<DataFile>,
    pub provenance: Provenance,
}

impl CommittedDataFiles {
    /// Lists and opens the files.
    pub fn list_and_open(core_client: &CoreClient) -> Result<CommittedDataFiles, ReplicaError> {
        CommittedDataFiles::open(require_done(core_client.request_list(0)?)?, core_client, None)
    }

    /// Opens the files of a list. `known` is a file from an earlier list, which need not be opened again.
    pub fn open(
        reply: AdminReply,
        core_client: &CoreClient,
        known: Option<&DataFile>,
    ) -> Result<CommittedDataFiles, ReplicaError> {
        let provenance = Provenance::from(reply.provenance.unwrap_or_default());
        let disk = &core_client.disk;
        let names = disk.list()?;
        let mut all = Vec::new();
        let current = reply.files.first().cloned().unwrap_or_default();
        // The core looks for older files only now and then.
        let newest_first = provenance.bases.iter().rev();
        let bases = newest_first.skip_while(|base| base.generation.0 != u64::from(current.id));
        for (nth, base) in bases.enumerate() {
            let generation = base.generation;
            let base_hash = base.base_hash;
            let open = |name: &String| {
                let file =
                    (generation_of(name) == Some(generation)).then(|| disk.open(name).ok())??;
                let is_named = name.contains(&format!("-{}.", &base_hash.to_string()[..8]));
                (is_named || seal_of(&file).ok()??.2 == base_hash).then_some(file)
            };
            // An imported file has the name of the first generation, and its seal need not follow its base.
            let imported =
                || (generation == provenance.bases[0].generation).then(|| disk.open(FIRST).ok())?;
            let known =
                known.filter(|known| known.base_hash == base_hash).map(|known| known.file.clone());
            match known.or_else(|| names.iter().find_map(open)).or_else(imported) {
                Some(file) => {
                    let len = if nth == 0 { current.len } else { file.len()? };
                    all.push(DataFile { generation, base_hash, file, len });
                }
                None if nth == 0 => break,
                None => {}
            }
        }
        if all.is_empty() {
            let why = "the current file is not in the data directory";
            return Err(ReplicaError::Refused(why.into()));
        }
        Ok(CommittedDataFiles { files_newest_first: all, provenance })
    }

    /// The last transaction of an older file whose state the next generation does not contain.
    pub fn last_seq_only_in_generation(&self, old: Generation) -> Result<Seq, ReplicaError> {
        let next = old.next();
        if let Some(file) = self.files_newest_first.iter().find(|file| file.generation == next)
            && let Some(first) = file.first_state_tx()?
            && seal_of(&file.file)?.is_some_and(|(_, seal, _)| seal.is_restore())
        {
            return Ok(Seq(first.seq.0 - 1));
        }
        let base = self.provenance.bases.iter().find(|base| base.generation == next);
        Ok(base.map_or(Seq(0), |base| base.cut))
    }

    /// The length of the part of a file that belongs to the cluster's history, and the last transaction of that part.
    /// None if the file diverged from that history before the cut of the next generation.
    pub fn committed_end_of(&self, file: &DataFile) -> Result<Option<(u64, Seq)>, ReplicaError> {
        let until = |moment: Option<Moment>| -> Result<_, ReplicaError> {
            let is_early = |meta: &TxMeta| moment.is_none_or(|moment| !moment.is_before(meta));
            let mut scan =
                Scan::of_recent(&file.file, file.len, is_early).believing().at_moment(moment);
            scan.finish(&mut |_| {})?;
            Ok(scan.sealed().map(|(_, tip)| tip))
        };
        let mut bases = self.provenance.bases.iter();
        let Some(next) = bases.find(|base| base.generation == file.generation.next()) else {
            return Ok(until(None)?.map(|tip| (tip.offset, tip.seq)));
        };
        let cut = until(Some(Moment::Seq(next.cut)))?.filter(|tip| tip.chain == next.cut_chain);
        let Some(cut) = cut else { return Ok(None) };
        let needed = self.last_seq_only_in_generation(file.generation)?;
        let last = if needed > cut.seq { until(Some(Moment::Seq(needed)))? } else { Some(cut) };
        Ok(last.map(|tip| (tip.offset, tip.seq)))
    }
}

impl DataFile {
    /// The transaction of the earliest state in the file. None if the file has every state from its beginning on.
    pub fn first_state_tx(&self) -> Result<Option<TxMeta>, ReplicaError> {
        first_state(&self.file, self.len)
    }
}
