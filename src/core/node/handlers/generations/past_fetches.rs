//! What earlier base fetches have left: unfinished bases on the disk, and what this process knows about their sources.

use serde::{Deserialize, Serialize};

use super::names::{is_partial, partial_name};
use crate::control::GenerationRecord;
use crate::node::state::{Context, local_file};
use crate::replication::sources::BaseFetchSources;
use crate::storage::task::generation_of_partial;
use crate::types::{Chain, Generation, NodeId};

#[derive(Default, Serialize, Deserialize)]
pub struct PastFetches {
    /// The hash of the last fetched base, and its sources. Some of them are not asked for a while.
    last_base_sources: Option<(Chain, BaseFetchSources)>,
    /// The generation whose base no peer has any more.
    unavailable_generation: Option<Generation>,
    has_written_partial: bool,
}

impl PastFetches {
    /// The newest base of which a part is on the disk, unless no peer has the rest.
    pub fn partly_fetched_generation(
        &self,
        current: &GenerationRecord,
        cx: &Context,
    ) -> Option<GenerationRecord> {
        let names = cx.setup.disk.list().unwrap_or_default();
        let is_begun = |record: &&GenerationRecord| {
            names.contains(&partial_name(record.number, record.base_hash))
                && Some(record.number) != self.unavailable_generation
                && (record.number > cx.file.generation() || record.number == current.number)
        };
        cx.control.generations().rev().find(is_begun).cloned()
    }

    /// A fetch of this base begins. Removes other unfinished bases, and returns the members to ask.
    pub fn begin_fetch(&mut self, record: &GenerationRecord, cx: &mut Context) -> BaseFetchSources {
        remove_partials_except(Some(&partial_name(record.number, record.base_hash)), cx);
        let members = cx.control.data_members().map(|member| member.id);
        let mut sources = match self.last_base_sources.take() {
            Some((base, sources)) if base == record.base_hash => sources,
            _ => BaseFetchSources::new(members.filter(|id| *id != cx.setup.id)),
        };
        sources.reset_for_new_attempt();
        sources
    }

    pub fn keep_sources(&mut self, base_hash: Chain, sources: BaseFetchSources) {
        self.last_base_sources = Some((base_hash, sources));
    }

    /// `lister` has sent the list of a base whose blocks match that list, but whose hash is wrong.
    pub fn ban_sender_of_wrong_list(&mut self, base_hash: Chain, lister: NodeId, cx: &Context) {
        if let Some((base, sources)) = &mut self.last_base_sources
            && *base == base_hash
        {
            let ms = sources.ban_for_wrong_data(lister, cx.now);
            slog::error!(cx.log, "fetch: a peer's list of blocks does not match the base: check its disk. That peer is \
                skipped for a while"; "peer" => lister.0, "ms" => ms);
        }
    }

    pub fn note_unavailable(&mut self, generation: Generation) {
        self.unavailable_generation = Some(generation);
    }

    /// Notes that this process writes an unfinished base. Returns whether it has done so before.
    pub fn note_partial_written(&mut self) -> bool {
        std::mem::replace(&mut self.has_written_partial, true)
    }
}

/// Removes the bases that were fetched in part, except the wanted one: their space is needed for another base. One of
/// a generation that this node does not know yet is left to `policy::leftovers`.
pub fn remove_partials_except(wanted: Option<&str>, cx: &mut Context) {
    let mut names = cx.setup.disk.list().unwrap_or_default();
    let current = cx.control.generation().map(|record| record.number);
    names.retain(|name| {
        is_partial(name) && Some(name.as_str()) != wanted && generation_of_partial(name) <= current
    });
    if !names.is_empty() {
        slog::info!(cx.log, "an unfinished base that nobody wants is removed"; "files" => names.join(", "));
        local_file::remove_files(names, cx);
    }
}
