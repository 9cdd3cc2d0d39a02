use super::*;

const N1: SessionHost = SessionHost::Node(NodeId(1));
const N2: SessionHost = SessionHost::Node(NodeId(2));
const BOOT: BootId = BootId(77);

fn key(node: SessionHost, conn_number: u64) -> SessionKey {
    SessionKey { host: node, conn_number }
}

fn none(_: Oid) -> bool {
    false
}

fn rooted(oid: Oid) -> bool {
    oid.0 < 3
}

fn pool(holes: &[u64], block: (u64, u64)) -> OidPool {
    let base_holes = Some(holes.iter().copied().collect());
    let map_end = Oid(block.0);
    let mut pool = OidPool::new(
        FileOidBounds {
            base_holes,
            base_oids_end: map_end,
            file_oids_end: map_end,
            removals: Removals::default(),
        },
        map_end,
    );
    pool.add_block(Oid(block.0), Oid(block.1));
    assert_eq!(pool.register_host_oids(N1, BOOT, &[], &none), []);
    assert_eq!(pool.register_host_oids(N2, BOOT, &[], &none), []);
    pool
}

fn take(
    pool: &mut OidPool,
    key: SessionKey,
    id: u64,
    count: u32,
    exists: ExistsFn<'_>,
) -> Vec<u64> {
    match pool.allocate(key, id, count, exists) {
        OidAllocationOutcome::Granted(oids) => oids.iter().map(|oid| oid.0).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_new_file_gives_out_0_1_2_across_clients_and_0_again_if_unused() {
    let mut pool = pool(&[], (0, 100));
    assert_eq!(take(&mut pool, key(N1, 1), 1, 2, &none), [0, 1]);
    assert_eq!(take(&mut pool, key(N2, 1), 1, 2, &none), [2, 3]);
    pool.free_session_oids(key(N1, 1));
    assert_eq!(take(&mut pool, key(N1, 2), 2, 3, &none), [0, 1, 4]);
    pool.mark_stored([Oid(0), Oid(4)]);
    pool.free_session_oids(key(N1, 2));
    // The root is appended and not visible yet: its oid is not given out again.
    assert_eq!(take(&mut pool, key(N1, 3), 3, 2, &none), [1, 5]);
}

#[test]
fn a_repeated_request_gets_the_same_oids_and_an_ended_session_none() {
    let mut pool = pool(&[], (10, 20));
    let stranger = key(SessionHost::Node(NodeId(3)), 1);
    assert_eq!(pool.allocate(stranger, 5, 3, &rooted), OidAllocationOutcome::RegisterFirst);
    let first = take(&mut pool, key(N1, 1), 5, 3, &rooted);
    assert_eq!(take(&mut pool, key(N1, 1), 5, 3, &rooted), first);
    assert_ne!(take(&mut pool, key(N1, 1), 6, 3, &rooted), first);
    pool.free_session_oids(key(N1, 1));
    assert_eq!(pool.allocate(key(N1, 1), 6, 3, &rooted), OidAllocationOutcome::Gone);
    assert_eq!(pool.ownership_of(key(N2, 9), Oid(10), &rooted), OidOwnership::Free);
}

#[test]
fn if_the_blocks_have_too_few_oids_none_is_given_out_or_lost() {
    let mut pool = pool(&[], (10, 12));
    assert_eq!(pool.allocate(key(N1, 1), 1, 3, &rooted), OidAllocationOutcome::NeedBlock);
    assert_eq!(pool.session_holding(Oid(10)), None);
    assert_eq!(pool.oids_left_in_blocks(), 0);
    assert_eq!(pool.ownership_of(key(N1, 1), Oid(10), &rooted), OidOwnership::Surprise);
    pool.add_block(Oid(50), Oid(60));
    assert_eq!(take(&mut pool, key(N1, 1), 1, 3, &rooted), [10, 11, 50]);
    pool.add_block(Oid(70), Oid(80));
    assert_eq!(take(&mut pool, key(N1, 1), 2, 11, &rooted)[7..], [58, 59, 70, 71]);
}

#[test]
fn holes_are_given_out_first_in_the_order_of_stock_durus() {
    let mut pool = pool(&[11, 9, 7, 5, 1], (20, 30));
    let held = [(4, vec![Oid(7)])];
    assert_eq!(pool.register_host_oids(N2, BOOT, &held, &rooted), []);
    assert_eq!(take(&mut pool, key(N1, 1), 1, 1, &rooted), [20]);
    pool.set_oldest_connection(Some(Generation(1)));
    // 7 is held, and object 1 exists.
    assert_eq!(take(&mut pool, key(N1, 1), 2, 4, &rooted), [9, 5, 11, 21]);
    pool.free_session_oids(key(N2, 4));
    assert_eq!(take(&mut pool, key(N1, 1), 3, 2, &rooted), [7, 22]);
}

/// Regression: after 48 objects and fifty elections, the highest oid was 835,584.
#[test]
fn unused_blocks_of_earlier_masters_are_given_out_when_all_nodes_have_registered() {
    // The base ends at 18, all oids below 24 were reserved earlier, and a session holds 21.
    let exists = |oid: Oid| oid.0 < 3 || oid.0 == 20;
    let base = FileOidBounds {
        base_holes: None,
        base_oids_end: Oid(18),
        file_oids_end: Oid(21),
        removals: Removals::default(),
    };
    let mut pool = OidPool::new(base, Oid(40));
    pool.add_block(Oid(24), Oid(40));
    assert_eq!(pool.register_host_oids(N1, BOOT, &[(4, vec![Oid(21)])], &exists), []);
    assert_eq!(take(&mut pool, key(N1, 1), 1, 1, &exists), [24], "N2 may hold any of them");
    assert_eq!(pool.register_host_oids(N2, BOOT, &[], &exists), []);
    assert_eq!(pool.leftover_oid_count(), 3);
    pool.set_oldest_connection(Some(Generation(1)));
    assert_eq!(take(&mut pool, key(N1, 1), 2, 5, &exists), [22, 23, 18, 19, 25]);
    pool.free_session_oids(key(N1, 4));
    assert_eq!(take(&mut pool, key(N1, 1), 3, 2, &exists), [21, 26]);
}

#[test]
fn which_session_may_commit_which_oid() {
    let mut pool = pool(&[], (10, 20));
    take(&mut pool, key(N1, 1), 1, 2, &rooted);
    let uses = |pool: &OidPool, key, oid| pool.ownership_of(key, Oid(oid), &rooted);
    assert_eq!(uses(&pool, key(N1, 1), 2), OidOwnership::Existing);
    assert_eq!(uses(&pool, key(N1, 1), 10), OidOwnership::Own);
    assert_eq!(uses(&pool, key(N1, 2), 10), OidOwnership::Foreign);
    assert_eq!(uses(&pool, key(N2, 1), 10), OidOwnership::Foreign);
    assert_eq!(uses(&pool, key(N1, 1), 12), OidOwnership::Surprise);
    assert_eq!(pool.ownership_of(key(N1, 1), Oid(0), &none), OidOwnership::Free);
    pool.mark_stored([Oid(10)]);
    assert_eq!(uses(&pool, key(N1, 1), 10), OidOwnership::Surprise);
}

#[test]
fn a_registration_adds_to_that_of_the_same_process_and_replaces_another() {
    let mut pool = pool(&[], (100, 200));
    let held = [(1, vec![Oid(50), Oid(51), Oid(2)])];
    assert_eq!(pool.register_host_oids(N1, BOOT, &held, &rooted), []);
    assert_eq!(pool.session_holding(Oid(2)), None, "it exists: the session has committed it");
    // A granted request whose answer is not delivered yet survives another registration.
    let granted = take(&mut pool, key(N1, 1), 1, 1, &rooted);
    assert_eq!(pool.register_host_oids(N1, BOOT, &held, &rooted), []);
    assert_eq!(pool.session_holding(Oid(granted[0])), Some(key(N1, 1)));
    // This node was away while its sessions' oids were given to others.
    let clash = [(8, vec![Oid(51), Oid(50)]), (9, vec![Oid(60)])];
    let revoked = vec![(8, vec![Oid(51), Oid(50)])];
    assert_eq!(pool.register_host_oids(N2, BOOT, &clash, &rooted), revoked);
    assert_eq!(pool.session_holding(Oid(51)), Some(key(N1, 1)));
    let late = [(5, vec![Oid(52), Oid::ROOT])];
    assert_eq!(pool.register_host_oids(N2, BOOT, &late, &rooted), vec![(5, vec![Oid::ROOT])]);
    assert_eq!(pool.session_holding(Oid(60)), Some(key(N2, 9)));
    // The process has ended: the oids of its sessions are free.
    assert_eq!(pool.register_host_oids(N1, BootId(78), &[], &rooted), []);
    assert!(!pool.is_registered(N1, BOOT) && pool.is_registered(N1, BootId(78)));
    assert_eq!(pool.session_holding(Oid(51)), None);
    assert_eq!(take(&mut pool, key(N1, 1), 1, 2, &rooted), [50, 51]);
}

#[test]
fn a_late_registration_of_a_proxy_revokes_nothing_that_its_own_session_has_claimed() {
    let mut pool = pool(&[], (100, 200));
    let (proxy, other) = (SessionHost::Proxy(BOOT), SessionHost::Proxy(BootId(78)));
    let block = [(BLOCK_SESSION_ID, vec![Oid(50), Oid(51)])];
    assert_eq!(pool.register_host_oids(proxy, BOOT, &block, &rooted), []);
    pool.claim_from_proxy_block(key(proxy, 4), &[Oid(50)]);
    assert_eq!(pool.register_host_oids(proxy, BOOT, &block, &rooted), []);
    assert_eq!(pool.session_holding(Oid(50)), Some(key(proxy, 4)));
    assert_eq!(pool.register_host_oids(other, BootId(78), &block, &rooted), block);
    let session = [(5, vec![Oid(50)])];
    assert_eq!(pool.register_host_oids(proxy, BOOT, &session, &rooted), session);
}

/// The base ends at 7, and all oids below `issued_end` were reserved.
fn pool_after_packs(holes: &[u64], removed: &[RoaringTreemap], issued_end: u64) -> OidPool {
    let mut base = FileOidBounds {
        base_holes: Some(holes.iter().collect()),
        base_oids_end: Oid(7),
        file_oids_end: Oid(7),
        removals: Removals::default(),
    };
    (2..).zip(removed).for_each(|(pack, oids)| base.removals.add(Generation(pack), oids.clone()));
    let mut pool = OidPool::new(base, Oid(issued_end));
    pool.register_host_oids(N1, BOOT, &[], &none);
    pool.set_oldest_connection(Some(Generation(1)));
    pool
}

#[test]
fn only_the_oids_of_removed_objects_wait_for_older_connections() {
    let mut pool = pool_after_packs(&[3, 4, 5, 6], &[[4, 9].into(), [3, 7, 11].into()], 100);
    assert_eq!(pool.leftover_oid_count(), 90);
    assert_eq!(take(&mut pool, key(N1, 1), 1, 5, &rooted), [5, 6, 8, 10, 12]);
    pool.set_oldest_connection(Some(Generation(2)));
    assert_eq!(take(&mut pool, key(N1, 1), 2, 3, &rooted), [4, 9, 13]);
    pool.set_oldest_connection(Some(Generation(3)));
    assert_eq!(take(&mut pool, key(N1, 1), 3, 4, &rooted), [3, 7, 11, 14]);
}

#[test]
fn oids_beyond_the_bound_are_used_before_the_greatest_oid_grows() {
    let end = 7 + removals::HELD_BACK_OIDS_MAX;
    let mut pool = pool_after_packs(&[3, 4], &[[3, 4].into(), (7..end).collect()], end + 100);
    assert_eq!(take(&mut pool, key(N1, 1), 1, 3, &rooted), [3, 4, end]);
}

#[test]
fn a_removed_oid_stays_held_back_if_a_session_that_has_stored_it_ends_without_knowing() {
    let mut pool = pool_after_packs(&[4], &[[4].into()], 100);
    assert_eq!(pool.register_host_oids(N2, BOOT, &[(1, vec![Oid(4), Oid(50)])], &rooted), []);
    pool.free_session_oids(key(N2, 1));
    assert_eq!(take(&mut pool, key(N1, 1), 1, 2, &rooted), [50, 7]);
    pool.set_oldest_connection(Some(Generation(2)));
    assert_eq!(take(&mut pool, key(N1, 1), 2, 1, &rooted), [4]);
}
