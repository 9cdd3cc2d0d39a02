//! The answer to `ListFiles`: the files, and which database they belong to.

use bytes::Bytes;
use packmaster_proto::admin::{AdminReply, KnownBase, OfferedFile, Provenance, STALE_FILE};

use super::empty_success_reply;
use crate::control::GenerationRecord;
use crate::node::state::{Context, ServedFile, VisibleExtent};
use crate::replication::wire;

/// Builds the list of files. `VisibleExtent::Committed` means that a majority has confirmed the end of the newest file.
pub fn list_files_reply(
    id: u64,
    files: &[ServedFile],
    extent: VisibleExtent,
    cx: &Context,
) -> AdminReply {
    AdminReply {
        files: files.iter().map(|file| describe_offered_file(file, extent, cx)).collect(),
        provenance: Some(provenance(extent == VisibleExtent::Committed, cx)),
        ..empty_success_reply(id)
    }
}

fn describe_offered_file(file: &ServedFile, extent: VisibleExtent, cx: &Context) -> OfferedFile {
    let ServedFile { generation, visible_bytes, .. } = file;
    let base = if *generation == cx.file.generation() {
        Some(cx.file.base_hash())
    } else {
        cx.control.generation_record(*generation).map(|record| record.base_hash)
    };
    let base = base.map_or_else(|| file.name.clone(), |base| base.to_string());
    let stale = if extent == VisibleExtent::Held { STALE_FILE } else { 0 };
    OfferedFile {
        id: file.id() | stale,
        name: format!("generation {generation} of {}", cx.setup.cluster),
        identity: format!("{}/{generation}/{base}", cx.setup.cluster),
        len: *visible_bytes,
    }
}

fn provenance(confirmed: bool, cx: &Context) -> Provenance {
    let state = &cx.control;
    let peers = state.data_members().map(|member| member.peer.clone());
    let known = |record: &GenerationRecord| KnownBase {
        generation: record.number.0,
        base_hash: wire::put_chain(record.base_hash),
        cut_seq: record.cut_seq.0,
        cut_chain: wire::put_chain(record.cut_chain),
        since_us: record.since_wall_us,
    };
    Provenance {
        cluster: cx.setup.cluster.clone(),
        origin: state.origin().map_or_default(|origin| Bytes::copy_from_slice(&origin)),
        node: cx.setup.me.name.clone(),
        confirmed,
        rollback_epoch: state.rollback_epoch().unwrap_or_default().0,
        peers: peers.filter(|peer| !peer.is_empty()).collect(),
        bases: state.generations().map(known).collect(),
    }
}
