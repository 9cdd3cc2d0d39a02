//! Requests a membership change, and repeats the request while the refusal may be temporary.
//!
//! Many refusals are temporary: no voter is in sync during an election, and the automatic steps of an earlier change
//! count as changes too. A node's reply says whether to try again. Nodes of 0.2.0 do not, so their status is used.

use std::time::{Duration, Instant};

use packmaster_core::admin::model::sentences::is_leader_busy;
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NEW_DISK_STATE, NodeStatus};
use packmaster_proto::admin::admin_request::Verb as Request;
use packmaster_proto::admin::{AdminReply, TryAgain};
use packmaster_server::errln;

use super::SHOW_EVERY;
use crate::client::{Client, Failure, require_success};
use crate::ctl::POLL_INTERVAL;

/// The Raft leader may hear a starting node this much later than the node whose status has suggested the command.
const STARTING_NODE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Without `--timeout`, the node with a new disk gets this long to start. A pod first waits for its volume.
const NEW_DISK_TIMEOUT: Duration = Duration::from_secs(300);

/// Retries temporary refusals until the timeout. With `may_be_starting`, also waits for the affected node to start.
pub(super) fn request(
    client: &Client,
    change: Request,
    may_be_starting: bool,
) -> Result<AdminReply, Failure> {
    let began = Instant::now();
    let mut timeout = client.timeout();
    let mut was_calm = false;
    let mut has_printed_notice = false;
    loop {
        let reply = client.request_change_unchecked(change.clone())?;
        let try_again = reply.try_again();
        let awaits_disk = may_be_starting
            && try_again == TryAgain::WhenItRuns
            && matches!(change, Request::ReplaceDisk(_));
        if awaits_disk && !is_timeout_given() {
            timeout = NEW_DISK_TIMEOUT;
        }
        let why = match require_success(reply) {
            Err(Failure::Refused(why)) if began.elapsed() < timeout => why,
            answer => return answer,
        };
        let may_be_temporary = match try_again {
            TryAgain::NoUse => false,
            TryAgain::Soon => true,
            TryAgain::WhenItRuns => may_be_starting || began.elapsed() < STARTING_NODE_GRACE_PERIOD,
            TryAgain::NotStated => {
                // The status is read after the refusal, so the change that caused the refusal may have just ended. A
                // refusal is final only if the status shows no change twice in a row.
                let is_calm = !is_leader_busy(&why)
                    && !is_change_in_progress(client, &change, may_be_starting);
                let is_final = was_calm && is_calm;
                was_calm = is_calm;
                !is_final
            }
        };
        if !may_be_temporary {
            return Err(Failure::Refused(why));
        }
        if !was_calm && !has_printed_notice && began.elapsed() >= SHOW_EVERY {
            errln!("not yet, trying again for up to {} s: {why}", timeout.as_secs());
            has_printed_notice = true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn is_timeout_given() -> bool {
    std::env::args_os().any(|word| word.to_string_lossy().split('=').next() == Some("--timeout"))
}

/// Whether the status of any node of 0.2.0 shows a reason to wait.
fn is_change_in_progress(client: &Client, change: &Request, may_be_starting: bool) -> bool {
    let is_awaited = |row: &NodeStatus| {
        matches!(change, Request::ReplaceDisk(replace) if replace.node == row.name)
            && (row.state == NEW_DISK_STATE || (may_be_starting && !row.answering))
    };
    let is_changing = |row: &NodeStatus| {
        is_awaited(row) || (row.answering && !row.is(NodeRole::Learner) && !row.has_its_role())
    };
    client.statuses().iter().flat_map(|status| &status.nodes).any(is_changing)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use packmaster_core::raft::BUSY;
    use packmaster_proto::admin::{Outcome, RemoveMember};

    use super::*;
    use crate::client::fake_node::FakeNode;

    /// Asks a node that refuses the first five changes like this.
    fn is_repeated(why: &str, try_again: TryAgain) -> bool {
        let (changes, why) = (AtomicUsize::new(0), why.to_owned());
        let node = FakeNode::start(move |request| {
            let is_change = matches!(request.verb, Some(Request::RemoveMember(_)));
            let is_refused = is_change && changes.fetch_add(1, Ordering::Relaxed) < 5;
            let outcome = if is_refused { Outcome::Refused } else { Outcome::Done }.into();
            Some(AdminReply {
                outcome,
                try_again: try_again.into(),
                ..FakeNode::success_reply(request.id, &why)
            })
        });
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        match request(&client, Request::RemoveMember(RemoveMember::default()), true) {
            Ok(_) => true,
            Err(Failure::Refused(_)) => false,
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn the_reply_says_whether_a_change_is_repeated() {
        assert!(is_repeated("any text", TryAgain::Soon));
        assert!(is_repeated("any text", TryAgain::WhenItRuns));
        assert!(!is_repeated(BUSY, TryAgain::NoUse));
    }

    #[test]
    fn a_node_that_does_not_say_is_asked_again_while_another_decision_is_under_way() {
        assert!(is_repeated(&format!("{BUSY}; try again"), TryAgain::NotStated));
        assert!(!is_repeated("n9 is no member", TryAgain::NotStated));
    }
}
