use packmaster_proto::proxy::RaftVoters;

use super::awaited::NO_DATA_TIMEOUT_MS;
use super::*;

mod former_voters;

const SLAVE: NodeState = NodeState {
    epoch: 1,
    serves: true,
    hears_master: true,
    is_master: false,
    drained: false,
    counts: false,
    confirms: true,
    majority: 2,
    lags: false,
};
const MASTER: NodeState = NodeState { is_master: true, ..SLAVE };

struct Setting {
    nodes: NodeSelector,
    now: Now,
    /// State, round trip in microseconds and origin of each node; None: it is silent.
    says: [Option<(NodeState, u64, &'static str)>; 3],
    /// A request stays unanswered.
    waits: bool,
    commit_bytes: u64,
    /// The first node reads a long message, and so answers no ping. It has read nothing for so many milliseconds.
    upload_unheard_ms: Option<u64>,
    /// The oldest state that each node can read.
    oldest_seqs: [Option<u64>; 3],
    /// What all nodes report.
    voters: Option<RaftVoters>,
}

impl Setting {
    fn new(says: [(NodeState, u64); 3], local: Option<u64>) -> Setting {
        let now = Now { mono_us: 1_000_000, wall_us: 0 };
        let mut nodes = NodeSelector::new(&["0", "1", "2"].map(String::from), 0);
        (0..3).for_each(|at| {
            _ = nodes.on_link_opened(LinkId(at), &at.to_string(), local == Some(at), now)
        });
        Setting {
            nodes,
            now,
            says: says.map(|(state, us)| Some((state, us, "ours"))),
            waits: false,
            commit_bytes: 0,
            upload_unheard_ms: None,
            oldest_seqs: [None; 3],
            voters: None,
        }
    }

    /// The node that is followed after this time.
    fn after(&mut self, ms: u64) -> Option<usize> {
        for _ in 0..ms / 10 {
            self.now.mono_us += 10_000;
            for (at, says) in (0..).zip(self.says) {
                let Some((state, us, origin)) = says else { continue };
                let unheard_ms = self.upload_unheard_ms.filter(|_| at == 0);
                let pong = Pong {
                    sent_us: if unheard_ms.is_some() { 0 } else { self.now.mono_us - us },
                    unheard_ms: unheard_ms.unwrap_or(0),
                    state: Some(state),
                    origin: origin.into(),
                    oldest_seq: self.oldest_seqs[at as usize],
                    voters: self.voters.clone().map(|voters| RaftVoters { node: at + 1, ..voters }),
                    ..Pong::default()
                };
                self.nodes.on_message_received(LinkId(at), self.now);
                self.nodes.on_pong(LinkId(at), pong, self.now);
                self.nodes.choose_node_to_follow(self.now);
            }
            let pending = OutstandingProxyRequests {
                is_registered: true,
                oldest_request_and_load_ids: [self.waits.then_some(1), None],
                is_oldest_commit_stored: false,
                pending_commit_bytes: self.commit_bytes,
                feed_seq: Seq(0),
            };
            self.nodes.avoid_followed_if_stuck(&pending, self.now);
        }
        self.nodes.followed_index
    }
}

#[test]
fn the_own_host_comes_first_then_the_nearest_then_a_slave() {
    let chosen = |says, local| Setting::new(says, local).after(2000);
    assert_eq!(chosen([(MASTER, 200), (SLAVE, 9000), (SLAVE, 300)], None), Some(2));
    assert_eq!(chosen([(SLAVE, 9000), (MASTER, 200), (SLAVE, 9000)], None), Some(1));
    assert_eq!(chosen([(SLAVE, 200), (SLAVE, 200), (MASTER, 2000)], Some(2)), Some(2));
}

#[test]
fn a_node_that_lags_is_left_even_on_the_own_host_until_it_has_caught_up() {
    let mut setting = Setting::new([(SLAVE, 100), (MASTER, 9000), (SLAVE, 9000)], Some(0));
    assert_eq!(setting.after(2000), Some(0));
    setting.says[0] = Some((NodeState { lags: true, ..SLAVE }, 100, "ours"));
    assert_eq!((setting.after(NODE_UNFIT_MS + 20), setting.after(60_000)), (Some(2), Some(2)));
    setting.says[0] = Some((SLAVE, 100, "ours"));
    assert_eq!(setting.after(NODE_BETTER_MS + 20), Some(0));
}

#[test]
fn the_master_is_preferred_while_clients_write_unless_it_is_far_away() {
    let mut near = Setting::new([(SLAVE, 200), (MASTER, 200), (SLAVE, 200)], None);
    near.nodes.on_client_commit(near.now);
    assert_eq!((near.after(2000), near.after(PROXY_PREFERS_MASTER_MS)), (Some(1), Some(0)));
    let mut far = Setting::new([(SLAVE, 200), (MASTER, 9000), (SLAVE, 200)], None);
    far.nodes.on_client_commit(far.now);
    assert_eq!(far.after(2000), Some(0));
}

#[test]
fn only_voters_of_the_epoch_that_offer_it_are_asked_to_confirm() {
    let asked = |third: NodeState| {
        let mut setting = Setting::new([(SLAVE, 900), (MASTER, 500), (third, 200)], None);
        setting.after(100);
        let candidates = setting.nodes.sync_confirm_candidates(Epoch(1), setting.now);
        Vec::from_iter(candidates.iter().map(|node| node.link.0))
    };
    assert_eq!(asked(SLAVE), [1, 2, 0]);
    assert_eq!(asked(NodeState { confirms: false, ..SLAVE }), [1, 0]);
    assert_eq!(asked(NodeState { epoch: 0, ..SLAVE }), [1, 0]);
}

#[test]
fn a_moment_without_a_master_is_tolerated_but_silence_is_not() {
    let mut it = Setting::new([(SLAVE, 200), (SLAVE, 200), (MASTER, 200)], None);
    assert_eq!(it.after(100), Some(0));
    it.says[0] = Some((NodeState { hears_master: false, ..SLAVE }, 200, "ours"));
    assert_eq!((it.after(NODE_UNFIT_MS), it.after(10)), (Some(0), Some(1)));
    it.says[1] = None;
    assert_eq!((it.after(NODE_SILENT_MS - 10), it.after(10)), (Some(1), Some(2)));
}

#[test]
fn a_node_that_gets_nothing_done_is_left_and_the_next_one_gets_more_time() {
    let mut it = Setting::new([(SLAVE, 200), (SLAVE, 200), (MASTER, 200)], None);
    it.waits = true;
    assert_eq!([900, 200, 1800, 400].map(|ms| it.after(ms)), [0, 1, 1, 2].map(Some));
}

#[test]
fn a_node_of_another_cluster_is_not_even_the_last_choice() {
    let mut it = Setting::new([(SLAVE, 200); 3], None);
    it.says[1..].fill(Some((NodeState { epoch: 9, ..SLAVE }, 200, "theirs")));
    assert_eq!((it.after(2000), it.nodes.epoch()), (Some(0), Some(Epoch(1))));
    it.nodes.on_link_closed(LinkId(0));
    assert_eq!(it.after(2000), None);
}

#[test]
fn a_stored_commit_that_waits_for_every_voter_leaves_the_proxy_ready() {
    for is_oldest_commit_stored in [false, true] {
        let mut progress = AwaitedAnswerTimes::default();
        let oldest_request_and_load_ids = [Some(1), None];
        let pending = OutstandingProxyRequests {
            is_registered: true,
            oldest_request_and_load_ids,
            is_oldest_commit_stored,
            pending_commit_bytes: 0,
            feed_seq: Seq(0),
        };
        for ms in [0, NO_DATA_TIMEOUT_MS] {
            progress.update_data_overdue(&pending, Seq(0), Now { mono_us: ms * 1000, wall_us: 0 });
        }
        assert_eq!(progress.is_data_overdue(), !is_oldest_commit_stored);
    }
}

#[test]
fn a_move_that_would_end_a_snapshot_waits_for_at_most_its_time() {
    for (oldest_seq, waits) in [(Some(5), false), (Some(6), true), (None, true)] {
        let mut setting = Setting::new([(SLAVE, 100), (SLAVE, 100), (MASTER, 100)], None);
        assert_eq!(setting.after(100), Some(0));
        setting.oldest_seqs = [Some(5), Some(5), oldest_seq];
        setting.nodes.set_snapshots(Some((Seq(5), 20_000)));
        setting.nodes.on_client_commit(setting.now);
        assert_eq!(setting.after(19_000), Some(if waits { 0 } else { 2 }));
        assert_eq!(setting.after(2000), Some(2));
    }
}

#[test]
fn a_proxy_that_must_move_prefers_a_node_with_its_snapshots() {
    let mut setting = Setting::new([(SLAVE, 100), (SLAVE, 100), (MASTER, 100)], None);
    assert_eq!(setting.after(100), Some(0));
    setting.oldest_seqs = [Some(5), Some(6), Some(5)];
    setting.nodes.set_snapshots(Some((Seq(5), 20_000)));
    setting.says[0] = Some((NodeState { drained: true, ..SLAVE }, 100, "ours"));
    assert_eq!([setting.after(100), setting.after(5000)], [Some(2); 2]);
}

#[test]
fn a_preference_waits_for_long_commits_and_a_failure_does_not() {
    let mut setting = Setting::new([(SLAVE, 200), (MASTER, 200), (SLAVE, 9000)], None);
    assert_eq!(setting.after(2000), Some(0));
    setting.nodes.on_client_commit(setting.now);
    setting.commit_bytes = COMMIT_BYTES_THAT_STAY;
    assert_eq!((setting.after(5000), setting.nodes.switch_due_us()), (Some(0), None));
    setting.commit_bytes = 0;
    assert_eq!(setting.after(20), Some(1));
    setting.commit_bytes = COMMIT_BYTES_THAT_STAY;
    setting.says[1] = None;
    assert_eq!(setting.after(2000), Some(0));
}

/// A proxy whose node has been reading a commit for a minute.
fn long_upload() -> Setting {
    let mut setting = Setting::new([(SLAVE, 200), (SLAVE, 200), (MASTER, 200)], None);
    assert_eq!(setting.after(100), Some(0));
    setting.nodes.on_client_commit(setting.now);
    (setting.waits, setting.upload_unheard_ms) = (true, Some(0));
    assert_eq!(setting.after(60_000), Some(0));
    assert!(!setting.nodes.awaited_answers.is_data_overdue());
    setting
}

#[test]
fn a_node_owes_an_answer_only_from_the_end_of_the_upload() {
    let mut setting = long_upload();
    setting.upload_unheard_ms = None;
    setting.nodes.last_commit_time = None;
    // The pings that have waited behind the upload are answered at once.
    let (now, state) = (setting.now, Some(SLAVE));
    for sent_us in (now.mono_us - 60_000_000..now.mono_us).step_by(100_000) {
        let pong = Pong { sent_us, state, origin: "ours".into(), ..Pong::default() };
        setting.nodes.on_pong(LinkId(0), pong, now);
    }
    assert_eq!([800, 400].map(|ms| setting.after(ms)), [Some(0), Some(1)]);
}

#[test]
fn a_node_that_freezes_or_gets_nothing_is_left_during_an_upload() {
    let mut frozen = long_upload();
    frozen.says[0] = None;
    assert_eq!([NODE_SILENT_MS - 10, 10].map(|ms| frozen.after(ms)), [Some(0), Some(1)]);
    let mut cut_off = long_upload();
    cut_off.upload_unheard_ms = Some(2 * NODE_SILENT_MS - 1);
    assert_eq!(cut_off.after(10), Some(0));
    cut_off.upload_unheard_ms = Some(2 * NODE_SILENT_MS);
    assert_eq!(cut_off.after(10), Some(1));
}
