//! Gets the files to upload from the core, also while this node lags.

use super::super::files::{CommittedDataFiles, CoreClient, DataFile};
use crate::archive::UpToDateAt;

/// The committed data of this node.
pub(super) struct Listing {
    pub files: CommittedDataFiles,
    /// The files have every commit that was acknowledged before this time. None if this node has to catch up first.
    pub complete_at: Option<UpToDateAt>,
}

#[derive(Default)]
pub(super) struct Lister {
    /// The ticket of a request that this node was not ready for, and the time of that request.
    unfinished: Option<(u64, UpToDateAt)>,
}

impl Lister {
    /// None if there is nothing to upload for now, as without a master. The status then says why.
    pub fn list(
        &mut self,
        core: &CoreClient,
        known: Option<&DataFile>,
        now: UpToDateAt,
    ) -> Option<Listing> {
        let (ticket, asked_at) = self.unfinished.take().unwrap_or((0, now));
        let reply = core.request_list(ticket).ok()?;
        self.unfinished = reply.list_lag.as_ref().map(|lag| {
            // With another ticket, the core has begun a new confirmation.
            (lag.ticket, if lag.ticket == ticket { asked_at } else { now })
        });
        self.unfinished.take_if(|(ticket, _)| *ticket == 0);
        let is_complete = reply.provenance.as_ref()?.confirmed;
        let files = CommittedDataFiles::open(reply, core, known).ok()?;
        Some(Listing { files, complete_at: is_complete.then_some(asked_at) })
    }
}
