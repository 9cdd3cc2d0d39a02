//! No code, only dependencies.
//!
//! Cargo gives a library the features that the selected packages ask for. So `-p` would build many libraries again, and
//! all that uses them. Every crate of packmaster depends on this one, which asks for the features of the whole
//! workspace. The test `layout::all_crates_share_their_features` names what is missing in its manifest.
