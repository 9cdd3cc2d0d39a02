use crate::proxy::*;
use crate::types::LinkId;

/// Stops an enrolled proxy whose only node is silent. Returns after how many seconds the proxy exits.
fn seconds_until_exit(has_link: bool) -> u64 {
    let mut proxy = Proxy::new(Setup {
        id: BootId(1),
        name: "web1".into(),
        nodes: vec!["db1:3972".into()],
        limits: Limits::default(),
        cache_bytes_max: 0,
        piece_bytes: 0,
        block_oids: 1,
        sent_again_bytes_max: 0,
        drain_ms: 0,
        log: crate::replay_log::discarding_logger(),
    });
    proxy.always_unenroll_on_stop();
    proxy.enrollment.index = 5;
    let mut out = Vec::new();
    if has_link {
        let opened =
            Input::LinkOpened { link: LinkId(1), peer: "db1:3972".into(), is_local: false };
        proxy.step(Now::default(), opened, &mut out);
    }
    proxy.step(Now::default(), Input::Stop, &mut out);
    let mut seconds = 0;
    while !out.iter().any(|action| matches!(action, Action::Exit { .. })) {
        seconds += 1;
        assert!(seconds < 60, "the proxy does not exit");
        proxy.step(Now { mono_us: seconds * 1_000_000, wall_us: 0 }, Input::Tick, &mut out);
    }
    seconds
}

#[test]
fn a_stopping_proxy_waits_for_a_master_unless_it_reaches_no_node() {
    assert_eq!(seconds_until_exit(true), STOP_PATIENCE_MS / 1000);
    assert_eq!(seconds_until_exit(false), 0);
}
