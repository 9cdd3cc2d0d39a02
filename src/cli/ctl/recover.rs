//! Commands that keep data for a loss, and that bring it back.

pub(super) mod accept_loss;
pub(super) mod archive_loss;
pub(super) mod backup;
pub(super) mod orphans;
pub(crate) mod rescue;
pub(super) mod restore;
pub(super) mod salvage;
pub(super) mod undo;
