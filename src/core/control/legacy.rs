//! Completes commands from the logs of earlier versions, which did not name the object they act on.
//!
//! Such a command meant the object that existed when it was applied, so its missing identities are filled in from the
//! state. `State` refuses commands of the present format without an identity.

use packmaster_proto::control::Reason;
use packmaster_proto::control::command::Kind;

use super::State;
use crate::replication::wire::put_chain;

/// Matches no object: Raft indexes never become this large.
const NO_SUCH: u64 = u64::MAX;

/// Fills in what the command leaves out, as if it had been decided on this state.
pub fn decided_on(state: &State, kind: Kind) -> Kind {
    let pack = state.pack().map_or(NO_SUCH, |pack| pack.id.0);
    let or = |said: u64, known: u64| if said == 0 { known } else { said };
    match kind {
        Kind::Fence(mut it) => {
            let switch = it.reason() == Reason::GenerationSwitch;
            it.pack = if switch { or(it.pack, pack) } else { 0 };
            Kind::Fence(it)
        }
        Kind::PackStart(mut it) => {
            it.after = or(it.after, state.packs_changed());
            Kind::PackStart(it)
        }
        Kind::PackSeal(mut it) => {
            it.pack = or(it.pack, pack);
            Kind::PackSeal(it)
        }
        Kind::PackBase(mut it) => {
            it.pack = or(it.pack, pack);
            Kind::PackBase(it)
        }
        Kind::PackReady(mut it) => {
            it.pack = or(it.pack, pack);
            if it.base_hash.is_empty() {
                let agreed = state.pack().and_then(|pack| pack.base_hash).unwrap_or_default();
                it.base_hash = put_chain(agreed);
            }
            Kind::PackReady(it)
        }
        Kind::PackCancel(mut it) => {
            it.pack = or(it.pack, state.cancellable().map_or(NO_SUCH, |id| id.0));
            Kind::PackCancel(it)
        }
        Kind::OidBlock(mut it) => {
            it.from = or(it.from, state.oid_limit().0);
            Kind::OidBlock(it)
        }
        Kind::Pause(mut it) => {
            it.after = or(it.after, state.pause_changed());
            Kind::Pause(it)
        }
        Kind::Setting(mut it) => {
            it.after = or(it.after, state.setting_changed(&it.name));
            Kind::Setting(it)
        }
        other => other,
    }
}
