//! Stores the earlier versions as an ordinary client, which has loaded the objects first. So a commit or a pack in
//! between is a conflict, as for any client.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::types::Oid;
use packmaster_server::security::Stream;

use super::plan::{Plan, removed_by_pack_message};
use crate::client::durus::{CommitAnswer, DurusClient, LoadResponse, encode_commit_data};
use crate::client::{Failure, refused};

/// So many loads are sent before their answers are read.
const LOADS_AHEAD: usize = 256;

/// Loads the objects, and describes the changes that have happened since the files were read.
pub(super) fn find_concurrent_changes(
    plan: &Plan,
    session: &mut DurusClient<Stream>,
) -> std::io::Result<Vec<String>> {
    let oids = plan.objects.keys().chain(plan.relied_on.keys()).chain(plan.referrer_by_oid.keys());
    let oids = Vec::from_iter(BTreeSet::from_iter(oids.map(|oid| oid.0)));
    let mut changes = BTreeMap::new();
    for part in oids.chunks(LOADS_AHEAD) {
        session.load_pipelined(part, |oid, loaded| {
            changes.extend(describe_change(Oid(oid), loaded, plan).map(|why| (oid, why)));
            Ok(())
        })?;
    }
    Ok(changes.into_values().collect())
}

fn describe_change(oid: Oid, loaded: LoadResponse<'_>, plan: &Plan) -> Option<String> {
    if let Some(object) = plan.objects.get(&oid) {
        let why = match loaded {
            LoadResponse::Record(record) if record == object.present => return None,
            LoadResponse::Missing => "was removed by a pack",
            LoadResponse::Record(_) | LoadResponse::Invalid => "has just been changed",
        };
        return Some(format!("oid {oid}, {}, {why}", object.class));
    }
    if plan.relied_on.get(&oid).is_some_and(|record| loaded != LoadResponse::Record(record)) {
        return Some(format!(
            "oid {oid}, a node of the same BTree, has just been changed: repeat the command"
        ));
    }
    let from = plan.referrer_by_oid.get(&oid).filter(|_| loaded == LoadResponse::Missing)?;
    Some(removed_by_pack_message(oid, *from))
}

/// Stores the earlier versions, unless another client has changed an object that the undo depends on.
pub(super) fn commit_earlier_versions(
    plan: &Plan,
    session: &mut DurusClient<Stream>,
) -> Result<(), Failure> {
    let conflict = || {
        refused(
            "nothing was changed: a client or a pack has just changed one of the objects, or is about to remove \
             it. Repeat the command to see which object",
        )
    };
    let records =
        plan.objects.iter().filter_map(|(oid, object)| Some((oid.0, object.earlier.as_ref()?)));
    let data = encode_commit_data(&Vec::from_iter(records))
        .map_err(|_| refused("the earlier versions are too large for one transaction"))?;
    let changed =
        session.begin_commit().map_err(|error| refused(format!("nothing was changed: {error}")))?;
    let matters = |oid| plan.objects.contains_key(&oid) || plan.relied_on.contains_key(&oid);
    if changed.into_iter().map(Oid).any(matters) {
        return Err(conflict());
    }
    match session.finish_commit(&data) {
        Ok(CommitAnswer::Yes) => Ok(()),
        Ok(CommitAnswer::Conflict) => Err(conflict()),
        Err(error) => Err(Failure::Unknown(format!(
            "{error}\nIt is unknown whether the transactions were taken back. Repeat the command: if they were, their \
             objects are reported as changed by an undo."
        ))),
    }
}
