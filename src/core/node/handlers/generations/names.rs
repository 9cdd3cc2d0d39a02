//! The names of data files: of generations, and of bases that are being built or fetched.

use crate::node::state::Context;
use crate::replica::seal_of;
use crate::replication::wire;
pub use crate::storage::task::base_file_name as file_name;
pub(crate) use crate::storage::task::partial_name;
use crate::storage::task::{FIRST, generation_of};
pub(crate) use crate::storage::task::{is_building, is_partial, temporary_base_name};
use crate::types::Generation;

/// Whether this file was begun to become the current one.
pub fn is_new_file(name: &str, cx: &Context) -> bool {
    let is_later = generation_of(name).is_some_and(|number| number > cx.file.generation());
    name.ends_with(".durus") && (is_later || is_building(name) || is_partial(name))
}

/// The generation of the imported file, if the cluster began with generation 2 or later. It is read from the seal,
/// since every imported file is named `FIRST`, and so is the empty file of a node that has joined.
fn imported_generation(cx: &Context) -> Option<Generation> {
    cx.control.generations().next().filter(|first| first.number > Generation(1))?;
    let (seal, _, base_hash) = seal_of(&cx.setup.disk.open(FIRST).ok()?).ok()??;
    let record = cx.control.generation_record(seal.generation)?;
    (record.base_hash == base_hash).then_some(seal.generation)
}

pub fn generation_of_file(name: &str, cx: &Context) -> Option<Generation> {
    (name == FIRST).then(|| imported_generation(cx)).flatten().or_else(|| generation_of(name))
}

/// The name of this node's file with that base.
pub fn find_generation_file(
    generation: Generation,
    base_hash: &[u8],
    cx: &Context,
) -> Option<String> {
    let imported = || (imported_generation(cx)? == generation).then(|| FIRST.to_owned());
    file_of_base(&cx.setup.disk.list().ok()?, generation, base_hash).or_else(imported)
}

/// Finds the file of this base by its name. The first generation's file may have any name with its number.
pub(super) fn file_of_base(
    names: &[String],
    generation: Generation,
    base_hash: &[u8],
) -> Option<String> {
    let base = wire::decode_chain("base hash", base_hash).ok()?;
    let exact = file_name(generation, base);
    let named = |wanted: &str| names.iter().find(|name| *name == wanted);
    let first = || {
        named(FIRST).or_else(|| names.iter().find(|name| generation_of(name) == Some(generation)))
    };
    let found = named(&exact).or_else(|| if generation == Generation(1) { first() } else { None });
    found.cloned()
}
