//! Commands that show what a cluster does.

pub(super) mod authors;
pub(super) mod generations;
pub(super) mod history;
pub(super) mod log;
pub(super) mod probe;
pub(super) mod record;
pub(super) mod status;
pub(super) mod support;
pub(super) mod top;
pub(super) mod watch;
pub(super) mod what_if;
