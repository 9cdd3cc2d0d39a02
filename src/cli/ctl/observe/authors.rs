//! Asks the nodes who has made some commits. A node lacks the authors from a time when it was down, so all are asked.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::types::CommitId;
use packmaster_proto::admin::ListAuthors;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::telemetry::authors::AuthorList;

use super::record::client_for_member;
use crate::client::{Client, Failure};

/// So many ids fit into a request.
const IDS_PER_REQUEST: usize = 60_000;
const NODE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The names of the clients by commit. A commit is missing if no node knows its author.
pub(in crate::ctl) type Authors = BTreeMap<CommitId, Rc<str>>;

pub(in crate::ctl) fn of_commits(client: &Client, ids: &[CommitId]) -> Result<Authors, Failure> {
    let status = client.status()?;
    let mut authors = Authors::new();
    let mut nodes =
        Vec::from_iter(status.nodes.iter().filter(|it| it.answering && !it.is(NodeRole::Witness)));
    nodes.sort_by_key(|node| node.name != status.answered_by);
    for node in nodes {
        let unknown = Vec::from_iter(ids.iter().copied().filter(|id| !authors.contains_key(id)));
        let node = client_for_member(client, &status, node);
        let mut rest = &unknown[..];
        if rest.is_empty() || node.within(NODE_PROBE_TIMEOUT).status().is_err() {
            continue;
        }
        while let Some(answered) = ask(&node, rest, &mut authors) {
            rest = &rest[answered..];
        }
    }
    Ok(authors)
}

/// Returns for how many of the ids the node has answered; None if for none.
fn ask(node: &Client, ids: &[CommitId], authors: &mut Authors) -> Option<usize> {
    ids.first()?;
    let commit_ids = ids.iter().take(IDS_PER_REQUEST).flat_map(|id| id.0).collect();
    let reply = node.look(Verb::ListAuthors(ListAuthors { commit_ids })).ok()?;
    let list: AuthorList = serde_json::from_slice(&reply.json).ok()?;
    let names: Vec<Rc<str>> = list.names.iter().map(|name| printable(name).into()).collect();
    let known = ids
        .iter()
        .zip(&list.authors)
        .filter_map(|(id, at)| Some((*id, names.get((*at)?)?.clone())));
    authors.extend(known);
    Some(list.authors.len().min(ids.len())).filter(|count| *count > 0)
}
