//! Checks the sources against the rules of `src/ARCHITECTURE.md` and `CONTRIBUTING.md`.

mod durable_writes;
mod layers;
mod layout;
mod modules;
mod proc_paths;
mod records;
