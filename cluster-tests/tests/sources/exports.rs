//! The library exports no path beyond those in `released.txt`. That none is lost is checked by `cargo doc`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use syn::{Item, Visibility};

use crate::modules::{Module, imports, modules_of};

/// A public path. Modules are told apart, since the export of another crate's module would grow with that module.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Export {
    Module(String),
    Item(String),
}

fn released() -> BTreeSet<Export> {
    let lines = include_str!("../../released.txt").lines();
    let links = lines.filter_map(|line| line.strip_circumfix('[', ']')?.split_once('@'));
    let export = |(kind, path): (&str, &str)| match kind {
        "mod" => Export::Module(path.to_owned()),
        _ => Export::Item(path.to_owned()),
    };
    // The generated messages may grow.
    links.map(export).chain([Export::Item("packmaster::proto".to_owned())]).collect()
}

/// Adds the public items of the module at `path`, which programs know as `public_path`.
fn collect(modules: &[Module], path: &Path, public_path: &str, found: &mut BTreeSet<Export>) {
    let find = |path: &Path| modules.iter().find(|module| module.path == path);
    let module = find(path).unwrap();
    for (written, name) in module.items.iter().flat_map(public_names) {
        let target = module.resolve(&written);
        match (find(&target), name.map(|name| format!("{public_path}::{name}"))) {
            (Some(_), None) => collect(modules, &target, public_path, found),
            (Some(_), Some(name)) => {
                collect(modules, &target, &name, found);
                found.insert(Export::Module(name));
            }
            (None, Some(name)) => drop(found.insert(Export::Item(name))),
            (None, None) => panic!("{public_path} exports all of {written:?}: name the items"),
        }
    }
}

/// What an item makes public, in the form of `imports`.
fn public_names(item: &Item) -> Vec<(PathBuf, Option<String>)> {
    let own = |name: &syn::Ident| vec![(name.to_string().into(), Some(name.to_string()))];
    let (visibility, names) = match item {
        Item::Use(item) => (&item.vis, imports(Path::new(""), &item.tree)),
        Item::Mod(item) => (&item.vis, own(&item.ident)),
        Item::Fn(item) => (&item.vis, own(&item.sig.ident)),
        Item::Const(item) => (&item.vis, own(&item.ident)),
        _ => panic!("src/lib.rs and src/exports may contain only `use`, `mod`, `fn` and `const`"),
    };
    if matches!(visibility, Visibility::Public(_)) { names } else { Vec::new() }
}

#[test]
fn the_library_gains_no_path() {
    let mut exported = BTreeSet::new();
    collect(&modules_of("src"), Path::new("src"), "packmaster", &mut exported);
    assert!(exported.len() > 1000, "only {} paths were found", exported.len());
    let gained = &exported - &released();
    assert!(gained.is_empty(), "no release has exported these: {gained:#?}");
}
