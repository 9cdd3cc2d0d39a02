//! Gets the master's transactions into the slaves' files, and decides when they are committed.
//!
//! The master pushes (`follower`). The slaves verify every chain and acknowledge what is durable. A majority of
//! acknowledgements commits a transaction (`quorum`). Two nodes whose files differ find the newest common point by
//! comparing ends of transactions (`points`); positions are always compared by chain, never by number alone. A round to
//! the voters confirms reads that must be fresh (`confirm`). `sources` chooses the node for each block of a base. A
//! long transaction is sent in pieces (`transfer`), as many at a time as the connection can carry (`window`).
//!
//! Nothing here touches a disk or a socket, or knows what a client is.

pub(crate) mod confirm;
pub(crate) mod follower;
pub(crate) mod points;
pub mod quorum;
pub(crate) mod requests;
pub(crate) mod sources;
pub mod transfer;
pub(crate) mod unanswered;
pub(crate) mod window;
pub mod wire;
