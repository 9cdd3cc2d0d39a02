use super::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn at(ms: u64) -> Now {
    Now { mono_us: 1 + 1000 * ms, wall_us: 0 }
}

/// All three have the base, and A is the master.
fn all_have() -> BaseFetchSources {
    let mut sources = BaseFetchSources::new([A, B, C]);
    sources.set_master(Some(A));
    assert_eq!(sources.take_peers_to_probe(at(0)), [A, B, C]);
    [A, B, C].into_iter().for_each(|id| sources.on_probe_reply(id, true, at(0)));
    sources
}

fn ask_all(
    plan: &mut BlockFetchScheduler,
    sources: &BaseFetchSources,
    now: Now,
) -> Vec<(NodeId, u64)> {
    std::iter::from_fn(|| plan.next(sources, now, |_| 10))
        .map(|ask| (ask.source, ask.block_index))
        .collect()
}

fn give(
    plan: &mut BlockFetchScheduler,
    sources: &mut BaseFetchSources,
    from: NodeId,
    block: u64,
    now: Now,
) {
    assert!(plan.note_reply_is_needed(sources, from, block, now));
    plan.on_block_verified(sources, from, block);
    plan.on_block_written(block);
}

#[test]
fn missing_blocks_are_requested_from_all_nodes_but_the_master() {
    let mut sources = all_have();
    let have = [false, true, false, true, true, false, false];
    let mut plan = BlockFetchScheduler::new(have.to_vec(), None);
    let asked = ask_all(&mut plan, &sources, at(1));
    assert_eq!(asked, [(B, 0), (C, 2), (B, 5), (C, 6)]);
    for (of, block) in asked {
        assert!(!plan.is_complete());
        give(&mut plan, &mut sources, of, block, at(2));
    }
    assert!(plan.is_complete());
}

#[test]
fn further_blocks_are_requested_when_earlier_ones_are_on_disk() {
    let mut sources = all_have();
    let mut plan = BlockFetchScheduler::new(vec![false; 20], None);
    assert_eq!(ask_all(&mut plan, &sources, at(1)).len(), BLOCKS_IN_FLIGHT_MAX);
    assert!(plan.note_reply_is_needed(&mut sources, B, 0, at(2)));
    plan.on_block_verified(&mut sources, B, 0);
    assert_eq!(plan.next(&sources, at(2), |_| 10), None, "it waits for the disk");
    plan.on_block_written(0);
    assert_eq!(ask_all(&mut plan, &sources, at(3)), [(B, 6)]);
    assert!(!plan.note_reply_is_needed(&mut sources, C, 0, at(4)), "it is here already");
}

#[test]
fn after_a_wrong_block_its_sender_is_not_asked_for_a_while() {
    let mut sources = all_have();
    let mut plan = BlockFetchScheduler::new(vec![false; 3], None);
    assert_eq!(ask_all(&mut plan, &sources, at(1)), [(B, 0), (C, 1), (B, 2)]);
    assert!(plan.note_reply_is_needed(&mut sources, B, 0, at(2)));
    assert_eq!(sources.ban_for_wrong_data(B, at(2)), 5000);
    plan.on_corrupt_block(B, 0);
    let again = plan.next(&sources, at(2), |_| 10).unwrap();
    assert_eq!(again, BlockFetchRequest { source: C, block_index: 0, has_failed_elsewhere: true });
    assert_eq!(ask_all(&mut plan, &sources, at(2)), [(C, 2)]);
    assert_eq!(sources.usable_sources(at(5001)), [C, A]);
    assert_eq!(sources.usable_sources(at(5002)), [B, C, A]);
    assert_eq!(sources.ban_for_wrong_data(B, at(6000)), 10_000);
    // A new attempt does not forget the refusal.
    sources.reset_for_new_attempt();
    sources.on_probe_reply(B, true, at(7000));
    assert_eq!(sources.usable_sources(at(7000)), []);
}

#[test]
fn blocks_that_no_other_node_has_are_requested_from_the_master() {
    let mut sources = all_have();
    let mut plan = BlockFetchScheduler::new(vec![false], None);
    let mut asked = Vec::new();
    for ms in 1..=6 {
        let ask = plan.next(&sources, at(ms), |_| 10).unwrap();
        asked.push((ask.source, ask.has_failed_elsewhere));
        assert!(plan.note_reply_is_needed(&mut sources, ask.source, 0, at(ms)));
        plan.on_block_absent(&mut sources, ask.source, 0);
    }
    let round = [(B, false), (C, true), (A, true)];
    assert_eq!(asked, [round, round].concat());
}

#[test]
fn a_silent_source_loses_its_requests_and_gets_more_time_next() {
    let mut sources = all_have();
    sources.mark_as_lacking_base(C);
    sources.mark_as_lacking_base(A);
    let mut plan = BlockFetchScheduler::new(vec![false; 4], None);
    assert_eq!(ask_all(&mut plan, &sources, at(1000)), [(B, 0), (B, 1), (B, 2)]);
    // One answer shows that it is alive.
    give(&mut plan, &mut sources, B, 0, at(3000));
    assert_eq!(plan.requeue_timed_out_requests(&mut sources, at(5999)), []);
    assert_eq!(plan.requeue_timed_out_requests(&mut sources, at(6000)), [B]);
    // No other node has it, so B is asked again and gets twice the time.
    assert_eq!(ask_all(&mut plan, &sources, at(6000)), [(B, 1), (B, 2), (B, 3)]);
    assert_eq!(plan.requeue_timed_out_requests(&mut sources, at(11_999)), []);
    assert_eq!(plan.requeue_timed_out_requests(&mut sources, at(12_000)), [B]);
    // A late answer is as good as any other.
    give(&mut plan, &mut sources, B, 3, at(12_001));
}

#[test]
fn after_a_lost_connection_a_node_is_asked_again_for_the_base() {
    let mut sources = all_have();
    let mut plan = BlockFetchScheduler::new(vec![false; 2], None);
    assert_eq!(ask_all(&mut plan, &sources, at(1)), [(B, 0), (C, 1)]);
    sources.on_connection_changed(B, false);
    plan.requeue_requests_to(B, true);
    assert_eq!(
        plan.next(&sources, at(2), |_| 10),
        Some(BlockFetchRequest { source: C, block_index: 0, has_failed_elsewhere: true })
    );
    assert_eq!(sources.take_peers_to_probe(at(2)), [B]);
    // The connection is open again. The request may have been lost, so it is repeated to the same node.
    sources.on_connection_changed(C, true);
    plan.requeue_requests_to(C, false);
    assert_eq!(ask_all(&mut plan, &sources, at(3)), [(C, 0), (C, 1)]);
}

#[test]
fn without_any_source_the_fetch_is_hopeless() {
    let mut sources = BaseFetchSources::new([A, B]);
    for ms in [0, 700, 1400] {
        assert!(!sources.all_lack_base_or_are_silent());
        assert_eq!(sources.take_peers_to_probe(at(ms)), [A, B]);
        sources.on_probe_reply(A, false, at(ms));
    }
    assert!(sources.all_lack_base_or_are_silent(), "A says no, and B nothing");
    assert!(!sources.all_report_lacking_base());
    sources.on_probe_reply(B, true, at(1500));
    assert!(!sources.all_lack_base_or_are_silent());
    sources.ban_for_wrong_data(B, at(1600));
    assert!(!sources.all_lack_base_or_are_silent(), "it may be good again");
}

#[test]
fn the_rate_limit_holds() {
    let mut sources = all_have();
    let mut plan = BlockFetchScheduler::new(vec![false; 200], Some(1000));
    let mut given = 0;
    for ms in 0..1000 {
        for (of, block) in ask_all(&mut plan, &sources, at(10_000 + ms)) {
            give(&mut plan, &mut sources, of, block, at(10_000 + ms));
            given += 10;
        }
        assert!(plan.next_request_due_us().is_some());
    }
    assert!((900..=1150).contains(&given), "{given} bytes in a second");
}
