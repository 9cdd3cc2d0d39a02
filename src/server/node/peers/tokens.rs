//! Address validation between members: a process may send in a member's name only if it receives what is sent to that
//! member's address.
//!
//! Each process creates a random token for every other member and sends it in the hello of its own connections, which
//! go to the address in its configuration. A connection in a member's name is accepted only if it returns the token
//! that was sent to that address. So a copy of a node's directory on another host, a node of another cluster with the
//! same name, or any other process that can only connect to this port, cannot send in a member's name or displace it.
//! (A process that can read the traffic between the nodes can; only encryption helps against that.)
//!
//! A process that has just started knows no tokens. Its first connections are refused, but they deliver its own token.
//! The other side needs that token, connects at once, and delivers its own. On a slow host or link, that can take so
//! long that the member itself is suspected. The suspicion ends when that very process proves its address.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use packmaster_core::types::NodeId;
use packmaster_proto::control::Hello;

use crate::system::lock;

const TOKEN_BYTES: usize = 16;
/// Number of unproved tokens kept for a member. It is limited, since anyone can send such tokens.
const UNVERIFIED_TOKENS_MAX: usize = 3;
/// A process whose connections are refused for longer than this has not just started.
const STARTUP_REJECTION_GRACE: Duration = Duration::from_secs(1);
/// Refusals count as one series if no pause between them is longer than this.
const REJECTION_SERIES_GAP_MAX: Duration = Duration::from_secs(5);
/// How long a member's host name may still resolve wrongly, or not at all. Kubernetes gives a pod a new address at
/// every start, and its name servers cache for 30 s.
const DNS_STALENESS_MAX: Duration = Duration::from_secs(45);

/// The address validation tokens that this node has exchanged with each peer.
#[derive(Clone, Default)]
pub struct AddressValidationTokens(Arc<Mutex<BTreeMap<NodeId, PeerTokenState>>>);

fn random_token() -> Result<Bytes, getrandom::Error> {
    let mut token = [0; TOKEN_BYTES];
    getrandom::fill(&mut token)?;
    Ok(Bytes::copy_from_slice(&token))
}

/// The tokens that were sent to one peer, and those that were received in its name.
#[derive(Default)]
struct PeerTokenState {
    /// The token that was sent to the peer's address, and nowhere else.
    token_sent_to_peer: Bytes,
    /// The token from a connection that has returned ours.
    verified_peer_token: Option<Bytes>,
    /// Tokens from other connections, oldest first.
    unverified_peer_tokens: VecDeque<Bytes>,
    rejections: Option<Rejections>,
}

/// A series of refused connections in one peer's name. An accepted connection ends it.
struct Rejections {
    since: Instant,
    last: Instant,
    /// The token that all of them had. None if they came from several processes.
    sole_token: Option<Bytes>,
    /// This series, or an earlier one of the same process, was taken for an impostor's.
    was_suspected: bool,
}

impl Rejections {
    fn new(token: &Bytes, now: Instant) -> Rejections {
        Rejections { since: now, last: now, sole_token: Some(token.clone()), was_suspected: false }
    }

    /// Returns whether the series has now lasted too long for a process that has just started.
    fn add(&mut self, token: &Bytes, now: Instant) -> bool {
        if now.duration_since(self.last) >= REJECTION_SERIES_GAP_MAX {
            // A process that has stopped calling says nothing about the next one.
            let was_suspected = self.was_suspected && self.are_all_of(token);
            *self = Rejections { was_suspected, ..Rejections::new(token, now) };
        }
        self.last = now;
        self.sole_token.take_if(|sole| sole != token);
        let is_impostor = self.duration() >= STARTUP_REJECTION_GRACE;
        self.was_suspected |= is_impostor;
        is_impostor
    }

    fn are_all_of(&self, token: &Bytes) -> bool {
        self.sole_token.as_ref() == Some(token)
    }

    fn duration(&self) -> Duration {
        self.last.duration_since(self.since)
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct TokenCheckResult {
    /// The hello comes from the process at the member's address.
    pub is_address_verified: bool,
    /// The hello has brought a new token, so connections to this member may be accepted now.
    pub has_new_token: bool,
    /// Another process keeps connecting in this member's name.
    pub is_impostor: bool,
    /// The only process that was taken for an impostor has proved to be the member.
    pub ends_suspicion: bool,
}

impl AddressValidationTokens {
    pub fn new(
        peers: impl Iterator<Item = NodeId>,
    ) -> Result<AddressValidationTokens, getrandom::Error> {
        let mut all = BTreeMap::new();
        for peer in peers {
            let token_sent_to_peer = random_token()?;
            all.insert(peer, PeerTokenState { token_sent_to_peer, ..PeerTokenState::default() });
        }
        Ok(AddressValidationTokens(Arc::new(Mutex::new(all))))
    }

    pub(crate) fn create_token_if_missing(&self, peer: NodeId) {
        let new = || PeerTokenState {
            token_sent_to_peer: random_token().expect("there was one at the start"),
            ..PeerTokenState::default()
        };
        lock(&self.0).entry(peer).or_insert_with(new);
    }

    /// The member has moved: its new address gets a new token.
    pub(crate) fn replace_token(&self, peer: NodeId) {
        if let Some(peer) = lock(&self.0).get_mut(&peer) {
            peer.token_sent_to_peer = random_token().expect("there was one at the start");
        }
    }

    pub(crate) fn add_tokens_to_hello(&self, peer: NodeId, hello: &mut Hello) {
        if let Some(peer) = lock(&self.0).get(&peer) {
            hello.token = peer.token_sent_to_peer.clone();
            let received = peer.verified_peer_token.iter().chain(&peer.unverified_peer_tokens);
            hello.shown = received.cloned().collect();
        }
    }

    /// Checks the tokens in the hello of a connection in `peer`'s name.
    pub(crate) fn check_hello(
        &self,
        peer: NodeId,
        hello: &Hello,
        now: Instant,
    ) -> TokenCheckResult {
        let mut all = lock(&self.0);
        let Some(peer) = all.get_mut(&peer) else {
            return TokenCheckResult {
                is_address_verified: false,
                has_new_token: false,
                is_impostor: true,
                ends_suspicion: false,
            };
        };
        let token = Some(&hello.token).filter(|token| token.len() == TOKEN_BYTES);
        let is_known = peer.verified_peer_token.as_ref() == Some(&hello.token)
            || peer.unverified_peer_tokens.contains(&hello.token);
        let has_new_token = token.is_some() && !is_known;
        let is_address_verified = hello.shown.contains(&peer.token_sent_to_peer);
        if is_address_verified {
            let ends_suspicion = peer
                .rejections
                .take()
                .is_some_and(|series| series.was_suspected && series.are_all_of(&hello.token));
            peer.unverified_peer_tokens.retain(|claimed| *claimed != hello.token);
            peer.verified_peer_token = token.cloned().or(peer.verified_peer_token.take());
            return TokenCheckResult {
                is_address_verified,
                has_new_token,
                is_impostor: false,
                ends_suspicion,
            };
        }
        if has_new_token {
            peer.unverified_peer_tokens.push_back(hello.token.clone());
            if peer.unverified_peer_tokens.len() > UNVERIFIED_TOKENS_MAX {
                peer.unverified_peer_tokens.pop_front();
            }
        }
        let series = peer.rejections.get_or_insert_with(|| Rejections::new(&hello.token, now));
        let is_impostor = series.add(&hello.token, now);
        TokenCheckResult { is_address_verified, has_new_token, is_impostor, ends_suspicion: false }
    }

    /// Whether the refusals in `peer`'s name may only mean that `address` has a host name whose record is not up to
    /// date.
    pub(crate) fn may_be_stale_dns(&self, peer: NodeId, address: &str) -> bool {
        let all = lock(&self.0);
        let lasted =
            all.get(&peer).and_then(|peer| peer.rejections.as_ref()).map(Rejections::duration);
        address.parse::<SocketAddr>().is_err()
            && lasted.is_some_and(|time| time < DNS_STALENESS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);

    fn tokens(peer: NodeId) -> AddressValidationTokens {
        AddressValidationTokens::new([peer].into_iter()).unwrap()
    }

    fn greeting(of: &AddressValidationTokens, to: NodeId) -> Hello {
        let mut hello = Hello::default();
        of.add_tokens_to_hello(to, &mut hello);
        hello
    }

    #[test]
    fn two_nodes_that_connect_to_each_other_are_accepted() {
        let (one, two, now) = (tokens(TWO), tokens(ONE), Instant::now());
        let judged = |is_address_verified, has_new_token| TokenCheckResult {
            is_address_verified,
            has_new_token,
            is_impostor: false,
            ends_suspicion: false,
        };
        assert_eq!(two.check_hello(ONE, &greeting(&one, TWO), now), judged(false, true));
        assert_eq!(
            two.check_hello(ONE, &greeting(&one, TWO), now),
            judged(false, false),
            "known now"
        );
        assert_eq!(one.check_hello(TWO, &greeting(&two, ONE), now), judged(true, true));
        assert_eq!(two.check_hello(ONE, &greeting(&one, TWO), now), judged(true, false));
        // The second process of node 2 knows nothing, and node 1 has the token of the first one.
        let two = tokens(ONE);
        assert_eq!(two.check_hello(ONE, &greeting(&one, TWO), now), judged(false, true));
        assert_eq!(one.check_hello(TWO, &greeting(&two, ONE), now), judged(true, true));
        assert_eq!(two.check_hello(ONE, &greeting(&one, TWO), now), judged(true, false));
    }

    #[test]
    fn only_a_host_name_excuses_refusals_and_not_for_long() {
        let (one, two, start) = (tokens(TWO), tokens(ONE), Instant::now());
        for second in 0..60 {
            one.check_hello(TWO, &greeting(&two, ONE), start + Duration::from_secs(second));
            assert_eq!(one.may_be_stale_dns(TWO, "db2:3972"), second < 45, "after {second} s");
            assert!(!one.may_be_stale_dns(TWO, "10.0.0.2:3972"));
            assert!(!one.may_be_stale_dns(TWO, "[fd00::2]:3972"));
        }
    }

    /// Refuses the member or a copy of it at each of these seconds, and then lets the member prove its address.
    fn proof_ends_suspicion(refused: &[(u64, &str)]) -> bool {
        let (one, member, copy) = (tokens(TWO), tokens(ONE), tokens(ONE));
        let start = Instant::now();
        for &(second, who) in refused {
            let hello = greeting(if who == "member" { &member } else { &copy }, ONE);
            let at = start + Duration::from_secs(second);
            assert!(!one.check_hello(TWO, &hello, at).ends_suspicion);
        }
        let end = start + Duration::from_secs(60);
        member.check_hello(ONE, &greeting(&one, TWO), end);
        let proof = one.check_hello(TWO, &greeting(&member, ONE), end);
        assert!(proof.is_address_verified);
        proof.ends_suspicion
    }

    #[test]
    fn a_proof_ends_only_the_suspicion_against_the_member_itself() {
        assert!(proof_ends_suspicion(&[(0, "member"), (2, "member")]));
        assert!(proof_ends_suspicion(&[(0, "member"), (2, "member"), (8, "member")]));
        assert!(proof_ends_suspicion(&[(0, "copy"), (20, "member"), (22, "member")]));
        assert!(!proof_ends_suspicion(&[(0, "member")]), "an ordinary start");
        assert!(!proof_ends_suspicion(&[(0, "copy"), (2, "copy")]));
        assert!(!proof_ends_suspicion(&[(0, "copy"), (2, "copy"), (3, "member")]));
        assert!(!proof_ends_suspicion(&[(0, "member"), (2, "copy"), (3, "member")]));
        assert!(!proof_ends_suspicion(&[(0, "copy"), (2, "copy"), (8, "member")]));
    }

    #[test]
    fn a_process_that_only_reaches_the_port_is_refused_and_reported() {
        let (one, two, start) = (tokens(TWO), tokens(ONE), Instant::now());
        let copy = tokens(ONE);
        one.check_hello(TWO, &greeting(&two, ONE), start);
        two.check_hello(ONE, &greeting(&one, TWO), start);
        let judge =
            |ms| one.check_hello(TWO, &greeting(&copy, ONE), start + Duration::from_millis(ms));
        for (ms, stranger) in
            [(0, false), (900, false), (1100, true), (5000, true), (11_000, false)]
        {
            let judged = judge(ms);
            assert_eq!(
                (judged.is_address_verified, judged.is_impostor),
                (false, stranger),
                "after {ms} ms"
            );
        }
        // However many tokens other processes send, the member's own one is used.
        for _ in 0..10 {
            one.check_hello(TWO, &greeting(&tokens(ONE), ONE), start);
        }
        assert!(one.check_hello(TWO, &greeting(&two, ONE), start).is_address_verified);
        assert!(two.check_hello(ONE, &greeting(&one, TWO), start).is_address_verified);
        assert_eq!(greeting(&one, TWO).shown.len(), 1 + UNVERIFIED_TOKENS_MAX);
    }
}
