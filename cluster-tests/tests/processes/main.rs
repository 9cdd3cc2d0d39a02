//! Tests with real processes. They are one program, so that tests that wait overlap with tests that compute. All share
//! one process: a test takes its ports from `Ports`, changes no environment variable, and calls `permit::take` if it
//! keeps the machine busy.
//!
//! No test measures speed. It waits for a counter, the history or a line of a log, with a generous limit against hangs.
//!
//! `cargo test -p cluster-tests --test processes rescue::` runs the tests of `rescue.rs`, and with `-- --ignored
//! long_run_` those of the long run.

mod advice;
mod archive;
mod archive_encrypted;
mod backup;
mod backup_rotation;
mod bench_tool;
mod client_limits;
mod cold_reads;
mod common;
mod compat;
mod computed;
mod contention;
mod crashed_tools;
mod damaged_everywhere;
mod damaged_garbage;
mod deploy;
mod documents;
mod drill;
mod durability;
mod enrolment;
mod failover;
mod fairness;
mod follower;
mod forged_numbers;
mod full_archive;
mod full_disks;
mod fuzz_corpus;
mod garbage_input;
mod guides;
mod harness;
mod hooks;
mod host_socket;
mod incidents;
mod input;
mod large_commits;
mod late_commands;
mod listeners;
mod lost_archive;
mod lost_files;
mod low_space;
mod maintenance;
mod members;
mod own_archive;
mod pack;
mod pack_objects;
mod picky_s3;
mod playground;
mod problems;
mod proxy;
mod proxy_ahead;
mod proxy_returns;
mod proxy_syncs;
mod python_helper;
mod readiness;
mod real_faults;
mod rebase;
mod recorder;
mod reimport;
mod replicate;
mod rescue;
mod restore;
mod restored;
mod rot;
mod s3;
mod salvage;
mod saved_index;
mod security;
mod serializability;
mod shelf_commands;
mod shelf_interop;
mod slow_lines;
mod sqlite_import;
mod stalls;
mod standby;
mod starving;
mod stock_client;
mod stock_defects;
mod stock_suite;
mod strangers;
mod telemetry;
mod ten_packs;
mod terminal;
mod truth;
mod turns;
mod undo;
mod upgrade;
mod vanished_files;
mod way_back;
mod wrong_clocks;
