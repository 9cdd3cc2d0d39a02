//! Which modules may use each other, and which fields they may see.

use std::path::{Path, PathBuf};

use syn::{Field, Item, ItemStruct, Type, Visibility};

use crate::layout::picture;
use crate::modules::{Module, modules_of, written_path};

const HANDLERS: &str = "src/core/node/handlers";
const GENERATIONS: &str = "src/core/node/handlers/generations";
/// The modules in `GENERATIONS` that own a job.
const OWNERS: [&str; 5] = ["packing", "rebase", "floor_fetch", "fetch_server", "space"];
const STATE: &str = "src/core/node/state";

/// The module directly below `parent` that contains `path`.
fn child_of(parent: impl AsRef<Path>, path: &Path) -> Option<PathBuf> {
    Some(parent.as_ref().join(path.strip_prefix(&parent).ok()?.iter().next()?))
}

/// A folder may import the folders below it in the picture, and the files at the top of its crate. It may not import
/// other files in its parent folder, because those files connect the folders.
#[test]
fn imports_run_downward() {
    let folders = picture();
    let mut seen = 0;
    let mut wrong = Vec::new();
    for module in ["src/cli", "src/server", "src/core"].into_iter().flat_map(modules_of) {
        let used = module.used_paths();
        for (place, folder) in folders.iter().enumerate() {
            let depth = folder.iter().count();
            if depth < 3 || !module.path.starts_with(folder) {
                continue;
            }
            for target in used.iter().filter(|path| path.starts_with(folder.parent().unwrap())) {
                seen += 1;
                let beside: PathBuf = target.iter().take(depth).collect();
                let other = folders.iter().position(|folder| *folder == beside);
                if other.map_or(depth > 3, |other| other < place) {
                    wrong.push(format!("{} uses {}", module.path.display(), target.display()));
                }
            }
        }
    }
    assert!(seen > 1000, "only {seen} imports were found");
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// The modules of all handlers, each with the path of its handler.
fn handler_modules() -> Vec<(PathBuf, Module)> {
    let all = modules_of(HANDLERS).into_iter();
    let found =
        Vec::from_iter(all.filter_map(|module| Some((child_of(HANDLERS, &module.path)?, module))));
    assert!(found.len() > 20, "only {} modules were found", found.len());
    found
}

#[test]
fn no_handler_uses_another() {
    for (handler, module) in handler_modules() {
        for target in module.used_paths().iter().filter(|path| path.starts_with(HANDLERS)) {
            assert!(
                target.starts_with(&handler),
                "{:?} uses {target:?}: emit an event",
                module.path
            );
        }
    }
}

/// The modules in `GENERATIONS`, each with the path of the part that it belongs to.
fn generation_modules() -> Vec<(PathBuf, Module)> {
    let all = modules_of(GENERATIONS).into_iter();
    let found = Vec::from_iter(
        all.filter_map(|module| Some((child_of(GENERATIONS, &module.path)?, module))),
    );
    assert!(OWNERS.iter().all(|owner| found.iter().any(|(part, _)| part.ends_with(owner))));
    found
}

/// Only `generations.rs` knows the owners. So a fetch cannot reach its caller either.
#[test]
fn no_part_of_the_generations_uses_an_owner_or_their_handler() {
    for (part, module) in generation_modules() {
        for used in module.used_paths().iter().filter_map(|path| child_of(GENERATIONS, path)) {
            let is_closed =
                OWNERS.iter().chain(&["GenerationHandler"]).any(|name| used.ends_with(name));
            assert!(
                used == part || !is_closed,
                "{:?} uses {used:?}: return an outcome",
                module.path
            );
        }
    }
}

fn structs(module: &Module) -> impl Iterator<Item = &ItemStruct> {
    module.items.iter().filter_map(|item| match item {
        Item::Struct(found) => Some(found),
        _ => None,
    })
}

fn assert_fields_private_to(scope: &Path, module: &Module, owner: &ItemStruct) {
    for Field { ident, vis, .. } in &owner.fields {
        let Some(name) = ident else { continue };
        let is_private = match vis {
            Visibility::Inherited => true,
            Visibility::Restricted(to) => {
                module.resolve(&written_path(&to.path)).starts_with(scope)
            }
            Visibility::Public(_) => false,
        };
        assert!(is_private, "{}::{name} is visible outside of {scope:?}", owner.ident);
    }
}

#[test]
fn the_fields_of_handlers_are_private() {
    for (handler, module) in handler_modules() {
        structs(&module).for_each(|owner| assert_fields_private_to(&handler, &module, owner));
    }
}

#[test]
fn the_fields_of_the_parts_of_the_generations_are_private() {
    for (part, module) in generation_modules() {
        // Like the `Context`, `Shared` only holds parts.
        for owner in structs(&module).filter(|owner| owner.ident != "Shared") {
            assert_fields_private_to(&part, &module, owner);
        }
    }
}

#[test]
fn the_fields_of_the_contexts_parts_are_private() {
    let modules = modules_of(STATE);
    let context = modules.iter().flat_map(structs).find(|found| found.ident == "Context").unwrap();
    let types = Vec::from_iter(context.fields.iter().filter_map(|field| match &field.ty {
        Type::Path(named) => Some(&named.path.segments.last()?.ident),
        _ => None,
    }));
    let mut seen = 0;
    for module in &modules {
        // The shell builds the `Setup`.
        for part in
            structs(module).filter(|part| types.contains(&&part.ident) && part.ident != "Setup")
        {
            assert_fields_private_to(Path::new(STATE), module, part);
            seen += 1;
        }
    }
    assert!(seen > 10, "only {seen} parts were found");
}
