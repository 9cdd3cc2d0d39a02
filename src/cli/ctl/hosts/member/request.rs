//! Requests a membership change, and repeats the request while the refusal may be temporary.
//!
//! Many refusals are temporary: no voter is in sync during an election, and the automatic steps of an earlier change
//! count as changes too. A node's reply says whether to try again.

use std::time::{Duration, Instant};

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
    let mut has_printed_notice = false;
    loop {
        let reply = client.request_change_unchecked(change.clone())?;
        let try_again = reply.try_again();
        let awaits_disk = may_be_starting
            && try_again == TryAgain::WhenItRuns
            && matches!(change, Request::ReplaceDisk(_));
        if awaits_disk && !client.is_timeout_chosen() {
            timeout = NEW_DISK_TIMEOUT;
        }
        let why = match require_success(reply) {
            Err(Failure::Refused(why)) if began.elapsed() < timeout => why,
            answer => return answer,
        };
        let may_be_temporary = match try_again {
            TryAgain::NoUse | TryAgain::NotStated => false,
            TryAgain::Soon => true,
            TryAgain::WhenItRuns => may_be_starting || began.elapsed() < STARTING_NODE_GRACE_PERIOD,
        };
        if !may_be_temporary {
            return Err(Failure::Refused(why));
        }
        if !has_printed_notice && began.elapsed() >= SHOW_EVERY {
            errln!("not yet, trying again for up to {} s: {why}", timeout.as_secs());
            has_printed_notice = true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use packmaster_proto::admin::{Outcome, RemoveMember};

    use super::*;
    use crate::client::fake_node::FakeNode;

    /// Asks a node that refuses the first five changes like this.
    fn is_repeated(try_again: TryAgain) -> bool {
        let changes = AtomicUsize::new(0);
        let node = FakeNode::start(move |request| {
            let is_change = matches!(request.verb, Some(Request::RemoveMember(_)));
            let is_refused = is_change && changes.fetch_add(1, Ordering::Relaxed) < 5;
            let outcome = if is_refused { Outcome::Refused } else { Outcome::Done }.into();
            Some(AdminReply {
                outcome,
                try_again: try_again.into(),
                ..FakeNode::success_reply(request.id, "any text")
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
        assert!(is_repeated(TryAgain::Soon));
        assert!(is_repeated(TryAgain::WhenItRuns));
        assert!(!is_repeated(TryAgain::NoUse));
    }
}
