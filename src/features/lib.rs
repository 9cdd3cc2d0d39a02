//! A crate without code, which exists only for its dependencies.
//!
//! Cargo gives a library the features that the selected packages ask for. So `-p` would build many libraries again, and
//! all that uses them. Every crate of packmaster depends on this one, which asks for the features of the whole
//! workspace. `.ci/run` fails if `-p` builds anything again; `cargo tree -e features -i LIBRARY` then shows what
//! is missing in this manifest.
