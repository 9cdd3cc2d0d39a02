//! The names of data files: of generations, and of bases that are being built or fetched.

use std::cmp::Ordering;

use crate::node::state::Context;
use crate::replica::seal_of;
use crate::replication::wire;
use crate::storage::task::{FIRST, generation_of};
use crate::types::{Chain, Generation};

const BUILDING_FILE_PREFIX: &str = "building";
const PARTIAL: &str = "fetching";

/// The name of the base that this job builds. Each job has its own name, so that a cancelled job cannot interfere with
/// the next one.
pub fn temporary_base_name(job: u64) -> String {
    format!("{BUILDING_FILE_PREFIX}-{job}.durus")
}

/// Whether this is the name of an unfinished base: one that is being built, or one that a crash has left behind.
pub fn is_building(name: &str) -> bool {
    name.starts_with(BUILDING_FILE_PREFIX)
}

/// The name of the file into which a base is fetched. It identifies the base. The content is verified before it is
/// used.
pub fn partial_name(generation: Generation, base_hash: Chain) -> String {
    format!("{PARTIAL}-g{:08}-{}.durus", generation.0, &base_hash.to_string()[..8])
}

pub fn is_partial(name: &str) -> bool {
    name.starts_with(PARTIAL)
}

/// The generation in the name of an unfinished base; 0 if there is none.
pub fn generation_of_partial(partial: &str) -> Generation {
    let number = partial.strip_prefix(PARTIAL).and_then(|rest| rest.get(2..10));
    Generation(number.and_then(|digits| digits.parse().ok()).unwrap_or(0))
}

/// Whether a pack or a rebase is writing this file, to make it the current one.
pub fn is_new_file(name: &str, cx: &Context) -> bool {
    let is_later = generation_of(name).is_some_and(|number| number > cx.file.generation());
    name.ends_with(".durus") && (is_later || is_building(name) || is_partial(name))
}

/// The file name of a generation that was made by a pack.
pub fn file_name(generation: Generation, base_hash: Chain) -> String {
    format!("g{:08}-{}.durus", generation.0, &base_hash.to_string()[..8])
}

/// Whether the file is a leftover of a pack that was cancelled. A pack never makes the first generation. If it is not
/// known which base was agreed for a generation, its files are kept.
pub fn is_cancelled_pack_leftover(
    name: &str,
    current: (Generation, &str),
    agreed: impl Fn(Generation) -> Option<Chain>,
) -> bool {
    let Some(generation) = generation_of(name) else { return is_building(name) };
    match generation.cmp(&current.0) {
        Ordering::Greater => true,
        _ if generation == Generation(1) => false,
        Ordering::Equal => name != current.1,
        Ordering::Less => {
            agreed(generation).is_some_and(|base| name != file_name(generation, base))
        }
    }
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
