//! An administrator's request for a pack ends the pause between marks.
//!
//! The last mark may be an hour old, and the administrator may just have deleted most objects. So the asked node marks
//! again before a lack of room is final. Until then it refuses the request with a code, and `ctl` repeats it.

use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, PackVerb, RefusalCode};
use packmaster_proto::control::Beat;
use serde::{Deserialize, Serialize};

use super::DiskSpace;
use crate::node::state::{Context, consensus};
use crate::policy::pack_start::{Purpose, StartObstacle};
use crate::types::Now;

/// Time in which the other nodes have adopted a mark, and have reported their sizes by it.
const MARK_SHARED_MS: u64 = 500;
/// A request that comes later than this after its mark is a new one.
const REQUEST_REPEATED_WITHIN_MS: u64 = 3000;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) enum MarkRequest {
    #[default]
    None,
    /// A mark must cover this much of the file.
    Open {
        file_bytes: u64,
    },
    Marked {
        at: Now,
    },
}

fn is_marked_up_to(file_bytes: u64, cx: &Context) -> bool {
    cx.file.last_mark().is_some_and(|mark| mark.found.file_bytes >= file_bytes)
}

impl MarkRequest {
    /// How much of the file a mark must still cover.
    pub(super) fn poll_unmarked_bytes(&mut self, cx: &Context) -> Option<u64> {
        let MarkRequest::Open { file_bytes } = *self else { return None };
        // The file may have been cut back.
        if is_marked_up_to(file_bytes.min(cx.file.tip().offset), cx) {
            *self = MarkRequest::Marked { at: cx.now };
            return None;
        }
        Some(file_bytes)
    }

    fn is_being_shared(self, now: Now) -> bool {
        matches!(self, MarkRequest::Marked { at } if now.since_ms(at) < MARK_SHARED_MS)
    }

    /// The request after the administrator has asked, or asked again, and no pack fits.
    fn renewed(self, cx: &Context) -> MarkRequest {
        let file_bytes = cx.file.shelf().end_of(cx.file.committed()).unwrap_or(0);
        match self {
            MarkRequest::Open { .. } => self,
            MarkRequest::Marked { at } if cx.now.since_ms(at) < REQUEST_REPEATED_WITHIN_MS => {
                MarkRequest::None
            }
            _ if is_marked_up_to(file_bytes, cx) => MarkRequest::None,
            _ => MarkRequest::Open { file_bytes },
        }
    }
}

impl DiskSpace {
    /// The reply to a request for a pack, if the leader should not decide on it yet.
    pub fn refuse_pack_while_measuring(
        &mut self,
        request: &AdminRequest,
        own: &Beat,
        cx: &Context,
    ) -> Option<AdminReply> {
        let starts_pack =
            matches!(&request.verb, Some(Verb::Pack(pack)) if pack.verb() == PackVerb::Start);
        if !starts_pack || !own.in_step || own.pack_space.is_none() {
            return None;
        }
        let start = consensus::controller_view(own, cx).pack_facts().check_start(Purpose::Pack);
        let why = start.err().filter(|why| matches!(why, StartObstacle::NoRoom(..)))?;
        let mark_request = &mut self.mark_request;
        if !mark_request.is_being_shared(cx.now) {
            *mark_request = mark_request.renewed(cx);
        }
        let why = format!(
            "by the last search for garbage, {why}. The node is searching again, at the speed that the setting \
             pack.rate allows; `packmaster ctl pack --wait` waits for the result"
        );
        let refusal = AdminReply {
            refusal_code: RefusalCode::Measuring.into(),
            ..crate::admin::refusal(request.id, &why)
        };
        (!matches!(mark_request, MarkRequest::None)).then_some(refusal)
    }
}
