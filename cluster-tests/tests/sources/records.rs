//! One module reads the records that say what a directory is, and one table knows the files of a directory.

use std::path::Path;

use packmaster_core::datadir::files;
use syn::LitStr;
use syn::visit::Visit;

use crate::modules::modules_of;

/// A part of a name, and the module that may have it.
const OWNERS: [(&str, &str); 5] = [
    ("copy.json", "records"),
    (".imported-", "markers"),
    (".created-", "markers"),
    (".mounted-", "markers"),
    (".exited-", "markers"),
];

#[derive(Default)]
struct Texts(Vec<String>);

impl Visit<'_> for Texts {
    fn visit_lit_str(&mut self, text: &LitStr) {
        self.0.push(text.value());
    }
}

#[test]
fn only_their_reader_names_the_records() {
    let modules = Vec::from_iter(["src/cli", "src/server"].into_iter().flat_map(modules_of));
    for (name, owner) in OWNERS {
        let users = modules.iter().filter(|module| {
            let mut texts = Texts::default();
            module.items.iter().for_each(|item| texts.visit_item(item));
            texts.0.iter().any(|text| text.contains(name) && !text.contains(' '))
        });
        let users = Vec::from_iter(users.map(|module| module.path.clone()));
        assert_eq!(users, [Path::new("src/server/enrolment").join(owner)], "{name}");
    }
}

#[test]
fn the_table_of_files_has_all_that_the_reference_lists() {
    let reference = include_str!("../../../deploy/guides/reference.md");
    let (_, section) = reference.split_once("\n## The data directory\n").unwrap();
    let rows = section.lines().skip_while(|line| !line.starts_with("| `"));
    let cells = rows.map_while(|row| row.split('|').nth(1));
    let names = Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    assert!(names.len() > 25, "{names:?}");
    for name in names {
        let example = name.replace("*.crc", "g00000001.durus.crc").replace('*', "1");
        assert!(files::is_known(example.trim_end_matches('/')), "{name}");
    }
}
