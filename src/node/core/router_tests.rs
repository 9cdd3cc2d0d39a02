use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::node::core::testing::{carry_out, first_of};
use crate::storage::mem::MemDisk;
use crate::types::ConnId;

/// Each round of a step answers one of them. (There was a bug: what a step had left over waited for the next input.)
#[test]
fn requests_that_a_client_sends_together_are_answered_without_a_pause() {
    const REQUESTS: usize = 3 * ROUNDS_MAX;
    let mut now = Now { mono_us: 1_000_000, wall_us: 1 };
    let mut core = first_of(1, Arc::new(MemDisk::default()), now);
    while !core.role.is_open_master() {
        now.mono_us += 10_000;
        let mut out = Vec::new();
        core.step(now, Input::Tick, &mut out);
        carry_out(&mut core, now, out);
    }
    let conn = ConnId(1);
    let mut out = Vec::new();
    core.step(now, Input::ClientOpened { conn, access: Default::default() }, &mut out);
    let asked = b"M\x01".repeat(REQUESTS);
    core.step(now, Input::ClientData { conn, bytes: Bytes::from(asked) }, &mut out);
    while core.deadline() <= now.mono_us {
        core.step(now, Input::Tick, &mut out);
    }
    let sent = |action: &Action| match action {
        Action::ClientSend { bytes, .. } => bytes.len(),
        _ => 0,
    };
    assert_eq!(out.iter().map(sent).sum::<usize>(), 8 * REQUESTS);
}
