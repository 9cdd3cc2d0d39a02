//! Completes commands from the logs of earlier versions, which did not name the object they act on.
//!
//! Such a command meant the object that existed when it was applied, so its missing identities are filled in from the
//! state. `State` refuses commands of the present format without an identity.

use packmaster_proto::control::Reason;
use packmaster_proto::control::command::Kind;

use super::State;
use crate::replication::wire::put_chain;

/// Matches no object: Raft indexes never become this large.
const NONEXISTENT_ID: u64 = u64::MAX;

/// Fills in what the command leaves out, as if it had been decided on this state.
pub fn complete_legacy_command(state: &State, kind: Kind) -> Kind {
    let pack = state.pack().map_or(NONEXISTENT_ID, |pack| pack.id.0);
    let or = |given: u64, current: u64| if given == 0 { current } else { given };
    match kind {
        Kind::Fence(mut fence) => {
            let switch = fence.reason() == Reason::GenerationSwitch;
            fence.pack = if switch { or(fence.pack, pack) } else { 0 };
            Kind::Fence(fence)
        }
        Kind::PackStart(mut start) => {
            start.after = or(start.after, state.packs_changed());
            Kind::PackStart(start)
        }
        Kind::PackSeal(mut seal) => {
            seal.pack = or(seal.pack, pack);
            Kind::PackSeal(seal)
        }
        Kind::PackBase(mut base) => {
            base.pack = or(base.pack, pack);
            Kind::PackBase(base)
        }
        Kind::PackReady(mut ready) => {
            ready.pack = or(ready.pack, pack);
            if ready.base_hash.is_empty() {
                let agreed = state.pack().and_then(|pack| pack.base_hash).unwrap_or_default();
                ready.base_hash = put_chain(agreed);
            }
            Kind::PackReady(ready)
        }
        Kind::PackCancel(mut cancel) => {
            cancel.pack = or(cancel.pack, state.cancellable().map_or(NONEXISTENT_ID, |id| id.0));
            Kind::PackCancel(cancel)
        }
        Kind::OidBlock(mut block) => {
            block.from = or(block.from, state.oid_limit().0);
            Kind::OidBlock(block)
        }
        Kind::Pause(mut pause) => {
            pause.after = or(pause.after, state.pause_changed());
            Kind::Pause(pause)
        }
        Kind::Setting(mut setting) => {
            setting.after = or(setting.after, state.setting_changed(&setting.name));
            Kind::Setting(setting)
        }
        other => other,
    }
}
