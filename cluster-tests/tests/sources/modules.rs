//! Parses a crate into its modules. It follows `mod` as the compiler does, and leaves out the modules of tests.

use std::fs;
use std::path::{Path, PathBuf};

use syn::buffer::{Cursor, TokenBuffer};
use syn::visit::{self, Visit};
use syn::{Attribute, Item, UseTree};

use crate::layout::root;

pub struct Module {
    /// The crate's folder, followed by the names of the modules: `src/core/node/state`.
    pub path: PathBuf,
    /// An item `mod` has no content here, since that is a `Module` of its own.
    pub items: Vec<Item>,
}

/// The library or module at this path, and all modules in it.
pub fn modules_of(path: impl AsRef<Path>) -> Vec<Module> {
    let path = path.as_ref();
    let file = Some(path.join("lib.rs")).filter(|file| root().join(file).exists());
    with_submodules(path.to_owned(), parse(&file.unwrap_or(path.with_extension("rs"))))
}

fn parse(file: &Path) -> Vec<Item> {
    let text =
        fs::read_to_string(root().join(file)).unwrap_or_else(|error| panic!("{file:?}: {error}"));
    syn::parse_file(&text).unwrap_or_else(|error| panic!("{file:?}: {error}")).items
}

fn with_submodules(path: PathBuf, mut items: Vec<Item>) -> Vec<Module> {
    items.retain(|item| !matches!(item, Item::Mod(module) if module.attrs.iter().any(is_cfg_test)));
    let mut found = Vec::new();
    for item in &mut items {
        let Item::Mod(module) = item else { continue };
        let path = path.join(module.ident.to_string());
        found.extend(match module.content.take() {
            Some((_, items)) => with_submodules(path, items),
            None => modules_of(path),
        });
    }
    found.push(Module { path, items });
    found
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    attribute.path().is_ident("cfg")
        && attribute.parse_args::<syn::Ident>().is_ok_and(|name| name == "test")
}

impl Module {
    /// Each path as it is written, with `/` for `::`.
    pub fn written_paths(&self) -> Vec<PathBuf> {
        let mut written = WrittenPaths(Vec::new());
        self.items.iter().for_each(|item| written.visit_item(item));
        written.0
    }

    /// What the module names through `crate` or `super`, in the form of `Module::path`.
    pub fn used_paths(&self) -> Vec<PathBuf> {
        let mut written = self.written_paths();
        written.retain(|path| path.starts_with("crate") || path.starts_with("super"));
        written.iter().map(|path| self.resolve(path)).collect()
    }

    /// Replaces `crate`, `super` and `self` in a path. `crate` is taken for a folder directly below `src`.
    pub fn resolve(&self, written: &Path) -> PathBuf {
        let mut target = self.path.clone();
        for name in written {
            match name.to_str().unwrap() {
                "crate" => target = self.path.iter().take(2).collect(),
                "super" => drop(target.pop()),
                "self" => {}
                name => target.push(name),
            }
        }
        target
    }
}

pub fn written_path(path: &syn::Path) -> PathBuf {
    path.segments.iter().map(|segment| segment.ident.to_string()).collect()
}

/// Each path of a `use`, with the name that it gets. A glob has no name.
pub fn imports(prefix: &Path, tree: &UseTree) -> Vec<(PathBuf, Option<String>)> {
    let below = |name: &syn::Ident| prefix.join(name.to_string());
    match tree {
        UseTree::Path(path) => imports(&below(&path.ident), &path.tree),
        UseTree::Group(group) => {
            group.items.iter().flat_map(|tree| imports(prefix, tree)).collect()
        }
        UseTree::Name(leaf) => vec![(below(&leaf.ident), Some(leaf.ident.to_string()))],
        UseTree::Rename(leaf) => vec![(below(&leaf.ident), Some(leaf.rename.to_string()))],
        UseTree::Glob(_) => vec![(prefix.to_owned(), None)],
    }
}

struct WrittenPaths(Vec<PathBuf>);

impl Visit<'_> for WrittenPaths {
    fn visit_use_tree(&mut self, tree: &UseTree) {
        self.0.extend(imports(Path::new(""), tree).into_iter().map(|(path, _)| path));
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.0.push(written_path(path));
        visit::visit_path(self, path);
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.visit_path(&call.path);
        self.visit_tokens(TokenBuffer::new2(call.tokens.clone()).begin());
    }

    /// `pub(in crate::node)` uses nothing.
    fn visit_visibility(&mut self, _: &syn::Visibility) {}
}

impl WrittenPaths {
    /// The arguments of a macro have no grammar, so any names that `::` connects count as a path.
    fn visit_tokens(&mut self, mut cursor: Cursor<'_>) {
        while let Some((_, mut next)) = cursor.token_tree() {
            if let Some((inside, ..)) = cursor.any_group() {
                self.visit_tokens(inside);
            } else if let Some((first, _)) = cursor.ident() {
                let mut path = PathBuf::from(first.to_string());
                while let Some((name, rest)) =
                    after_colon(next).and_then(after_colon).and_then(Cursor::ident)
                {
                    path.push(name.to_string());
                    next = rest;
                }
                if path.iter().count() > 1 {
                    self.0.push(path);
                }
            }
            cursor = next;
        }
    }
}

fn after_colon(cursor: Cursor<'_>) -> Option<Cursor<'_>> {
    cursor.punct().and_then(|(sign, rest)| (sign.as_char() == ':').then_some(rest))
}
