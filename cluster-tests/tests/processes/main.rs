//! Tests with real processes that wait most of the time. They are one program, since cargo runs programs one after the other. Tests whose
//! clients keep the machine busy, or that limit how long something takes, have programs of their own.
//!
//! `cargo test --workspace --test processes rescue` runs the tests of `rescue.rs`.

mod advice;
mod archive;
mod backup;
mod backup_rotation;
mod bench_tool;
mod client_limits;
mod damaged_everywhere;
mod damaged_garbage;
mod deploy;
mod documents;
mod drill;
mod durability;
mod follower;
mod garbage_input;
mod guides;
mod hooks;
mod host_socket;
mod incidents;
mod late_commands;
mod listeners;
mod maintenance;
mod pack_objects;
mod playground;
mod proxy;
mod proxy_returns;
mod python_helper;
mod readiness;
mod recorder;
mod reimport;
mod replicate;
mod rescue;
mod restored;
mod s3;
mod salvage;
mod shelf_commands;
mod shelf_interop;
mod sqlite_import;
mod standby;
mod starving;
mod telemetry;
mod terminal;
