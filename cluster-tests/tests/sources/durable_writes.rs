//! Files are created and renamed by `disk::durable` or through a `Disk`, so that a power failure takes nothing back.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::modules::{Module, modules_of};

/// The ends of the paths that create or rename a file without making that durable.
const FORBIDDEN: [&str; 17] = [
    "fs/write",
    "fs/copy",
    "fs/rename",
    "fs/hard_link",
    "fs/symlink",
    "fs/create_dir",
    "fs/create_dir_all",
    "fs/renameat_with",
    "File/create",
    "File/create_new",
    "File/options",
    "OpenOptions/new",
    "DirBuilder/new",
    "tempfile/Builder/new",
    "tempfile/NamedTempFile",
    "private/create_file",
    "private/rename_new",
];

/// The modules that may use them, with the modules below them.
const EXEMPT: [&str; 20] = [
    // They are the durable ways.
    "server/disk/durable",
    "server/disk/posix",
    "server/disk/private",
    // They stream a large file or add a link, and then sync that themselves.
    "cli/ctl/observe/record",
    "cli/ctl/recover/backup/part",
    "cli/tools/replicate/waiting",
    "cli/tools/shelf/pack",
    "server/enrolment/original",
    // No later start needs what they write.
    "cli/ctl/recover/restore/pipe",
    "cli/ctl/recover/restore/scratch",
    "cli/tools/drill",
    "cli/tools/manual",
    "cli/tools/new_file",
    "cli/tools/playground",
    "cli/tools/setup/restore",
    "server/node/admin/restore",
    "server/node/recording",
    "server/security/playground",
    "server/telemetry/authors",
    "server/telemetry/log",
];

fn forbidden_in(module: &Module) -> Vec<PathBuf> {
    let mut paths = module.written_paths();
    paths.retain(|path| FORBIDDEN.iter().any(|end| path.ends_with(end)));
    paths
}

#[test]
fn only_the_durable_ways_create_and_rename_files() {
    let mut needed = BTreeSet::new();
    for module in ["src/cli", "src/server"].into_iter().flat_map(modules_of) {
        let (found, name) = (forbidden_in(&module), &module.path);
        let exemption =
            EXEMPT.into_iter().find(|exempt| name.starts_with(Path::new("src").join(exempt)));
        assert!(
            found.is_empty() || exemption.is_some(),
            "{name:?} must use disk::durable, and not {found:?}"
        );
        needed.extend(exemption.filter(|_| !found.is_empty()));
    }
    assert_eq!(needed, EXEMPT.into(), "an exemption is no longer needed");
}

#[test]
fn a_call_an_import_and_a_call_in_a_macro_are_all_found() {
    let source = "use std::fs::{self, rename}; fn f() { fs::write(a, b); \
                  ensure!(File::create(a).is_ok()); fs::read(a); }";
    let module = Module { path: "src/cli".into(), items: syn::parse_file(source).unwrap().items };
    assert_eq!(
        forbidden_in(&module),
        ["std/fs/rename", "fs/write", "File/create"].map(PathBuf::from)
    );
}
