//! Looks up a position of an earlier generation, to compare another history with this node's.

use crate::node::state::Context;
use crate::types::{Chain, Generation, Seq};

/// The chain that the committed transaction `seq` has in `generation`; zeros if it is before that generation's cut.
/// None if no open file shows it.
pub fn chain_at(generation: Generation, seq: Seq, cx: &Context) -> Option<Chain> {
    let mut shelf = cx.file.shelf();
    while shelf.generation() > generation {
        let older = cx.file.old_shelves().get(&Generation(shelf.generation().0 - 1))?;
        let is_parent = older.tip_at(shelf.cut()).ok()??.chain == shelf.seal().previous_chain;
        // After the cut, the older file may end with transactions that were never committed.
        let has_transaction =
            seq <= shelf.cut() || older.meta_at(seq).ok()?? == shelf.meta_at(seq).ok()??;
        if !is_parent || !has_transaction {
            return None;
        }
        shelf = older;
    }
    if seq < shelf.cut() {
        return Some(Chain::ZERO);
    }
    Some(shelf.tip_at(seq).ok()??.chain)
}
