//! What Durus clients can rely on.

pub mod client_limits;
pub mod cold_reads;
pub mod computed;
pub mod contention;
pub mod fairness;
pub mod large_commits;
pub mod listeners;
pub mod proxy;
pub mod proxy_ahead;
pub mod proxy_returns;
pub mod proxy_syncs;
pub mod proxy_uplink;
pub mod python_helper;
pub mod serializability;
pub mod starving;
pub mod stock_defects;
pub mod stock_suite;
pub mod turns;
