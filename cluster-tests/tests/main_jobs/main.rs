//! The part of the quick suite with real processes: each main job of packmaster once, under stock Durus clients.
//!
//! These tests run for any user, with only Python, and on a busy machine. A test that needs more, or that covers a
//! special case, belongs into `processes`.

mod copies;
mod masters;
mod packs;
mod setup;
