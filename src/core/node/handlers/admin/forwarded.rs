//! Remembers the requests that other nodes have forwarded to this Raft leader, so that each is carried out only once.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use packmaster_proto::control::Asked;
use serde::{Deserialize, Serialize};

/// Greatest number of requests that a leader remembers. Beyond it, the oldest are forgotten.
const REMEMBERED_REQUESTS_MAX: usize = 10_000;

/// Node, boot and number, as in `Asked`.
type Key = (u64, u64, u64);

/// The requests of one term. No other process leads in that term, so they need not be durable.
#[derive(Default, Serialize, Deserialize)]
pub struct ForwardedRequests {
    term: u64,
    /// The encoded answers. None: a command was proposed, and the log shows the result.
    answers: BTreeMap<Key, Option<Bytes>>,
    /// Oldest first.
    arrival_order: VecDeque<Key>,
}

impl ForwardedRequests {
    /// Calls `carry_out` if the request is new. Returns its answer, which is the same each time.
    pub fn execute_once(
        &mut self,
        term: u64,
        request_id: &Asked,
        carry_out: impl FnOnce() -> Option<Bytes>,
    ) -> Option<Bytes> {
        if self.term != term {
            *self = ForwardedRequests { term, ..ForwardedRequests::default() };
        }
        let key = (request_id.node, request_id.boot, request_id.number);
        match self.answers.get(&key) {
            Some(_) if mutant!(HeardTwice) => return carry_out(),
            Some(_) if mutant!(AnsweredOnce) => return None,
            Some(answer) => return answer.clone(),
            None => {}
        }
        let answer = carry_out();
        self.answers.insert(key, answer.clone());
        self.arrival_order.push_back(key);
        if self.arrival_order.len() > REMEMBERED_REQUESTS_MAX
            && let Some(oldest) = self.arrival_order.pop_front()
        {
            self.answers.remove(&oldest);
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_request_gets_the_first_answer_also_when_the_memory_is_full() {
        let mut heard = ForwardedRequests::default();
        for number in 0..REMEMBERED_REQUESTS_MAX as u64 {
            heard.execute_once(1, &Asked { node: 3, boot: 1, number }, || None);
        }
        let request_id = Asked { node: 2, boot: 1, number: 1 };
        let answer = |text: &'static str| Some(Bytes::from(text));
        assert_eq!(heard.execute_once(1, &request_id, || answer("first")), answer("first"));
        assert_eq!(heard.execute_once(1, &request_id, || answer("second")), answer("first"));
        assert_eq!(heard.answers.len(), REMEMBERED_REQUESTS_MAX);
    }
}
