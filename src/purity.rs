//! Reads the sources and checks that pure modules use no threads, sockets, files, clocks or randomness
//! (ARCHITECTURE.md, "Modules").

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const PURE: [&str; 15] = [
    "admin",
    "control",
    "delays.rs",
    "durus",
    "failover",
    "node/core",
    "pack",
    "plausible.rs",
    "policy",
    "raft",
    "replica",
    "replication",
    "shelf",
    "storage",
    "types.rs",
];
const IMPURE: [&str; 13] = [
    "tokio",
    "mio::",
    "rustix",
    "getrandom",
    "rand::",
    "std::fs",
    "std::net",
    "std::thread",
    "std::process",
    "std::env",
    "Instant",
    "SystemTime",
    "thread::",
];

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package is below src").to_owned()
}

/// The source files of a module, without its tests.
fn sources(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_file() {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let is_test =
            ["tests", "testing", "fixture", "test_disk", "mirror"].contains(&name.as_str());
        if path.extension().is_some_and(|it| it == "rs") && !is_test && !name.ends_with("_tests") {
            found.push(path.to_owned());
        }
        return;
    }
    for entry in fs::read_dir(path).expect("a directory") {
        sources(&entry.expect("a file").path(), found);
    }
}

#[test]
fn pure_modules_are_pure() {
    let src = src();
    let mut files = Vec::new();
    PURE.iter().for_each(|module| sources(&src.join(module), &mut files));
    assert!(files.len() > 100, "{} files", files.len());
    let mut wrong = Vec::new();
    for file in files {
        let name = file.strip_prefix(&src).expect("below src").display().to_string();
        let text = fs::read_to_string(&file).expect("read a source");
        let code = text.lines().take_while(|line| *line != "mod tests {");
        for (nth, line) in code.enumerate() {
            let line = line.split("//").next().unwrap_or_default();
            if let Some(what) = IMPURE.iter().find(|what| line.contains(**what)) {
                wrong.push(format!("{name}:{}: {what}", nth + 1));
            }
        }
    }
    assert!(wrong.is_empty(), "not allowed in a pure module: {wrong:#?}");
}

/// The table of pure modules in ARCHITECTURE.md says which others each of them uses.
#[test]
fn the_table_names_what_each_module_uses() {
    const ALL_USE: [&str; 3] = ["delays", "mutants", "work"];
    let src = src();
    let text = fs::read_to_string(src.join("ARCHITECTURE.md")).expect("the architecture");
    let table = text.lines().skip_while(|line| !line.ends_with("| uses |")).skip(2);
    let mut checked = 0;
    for row in table.take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, name, .., uses, _] = cells[..] else { panic!("{row}") };
        let name = name.trim_matches('`');
        if name == "node/core" {
            continue;
        }
        let path =
            [src.join(name), src.join(format!("{name}.rs"))].into_iter().find(|it| it.exists());
        let mut files = Vec::new();
        sources(&path.expect("a module"), &mut files);
        let mut used = BTreeSet::new();
        for file in files {
            let text = fs::read_to_string(file).expect("read a source");
            let code = text.lines().take_while(|line| *line != "mod tests {");
            let code = code.filter(|line| !line.trim_start().starts_with("//"));
            for part in code.flat_map(|line| line.split("crate::").skip(1)) {
                let end = part.find(|c: char| !c.is_ascii_lowercase() && c != '_');
                used.insert(part[..end.unwrap_or(part.len())].to_owned());
            }
        }
        used.retain(|it| it != name && !ALL_USE.contains(&it.as_str()));
        assert_eq!(Vec::from_iter(used).join(", "), uses, "used by {name}");
        checked += 1;
    }
    assert!(checked > 15, "{checked} modules");
}

/// Only the router may use `Core`, since that gives access to all state machines (ARCHITECTURE.md, "The core").
#[test]
fn only_the_router_uses_the_core() {
    const FEW: [&str; 1] = ["router.rs"];
    let core = src().join("node/core");
    let mut files = Vec::new();
    sources(&core, &mut files);
    assert!(files.len() > 30, "{} files", files.len());
    let takes_it = |file: &PathBuf| {
        let text = fs::read_to_string(file).expect("read a source");
        let mut code = text.lines().take_while(|line| *line != "mod tests {");
        code.any(|line| line.starts_with("impl Core ") || line.contains(": &mut Core"))
    };
    files.retain(|file| !FEW.iter().any(|it| file.ends_with(Path::new("core").join(it))));
    files.retain(takes_it);
    assert_eq!(files, <[PathBuf; 0]>::default());
}

/// The walks in ARCHITECTURE.md name functions as "`file.rs` `function`, `function`": all of them exist.
#[test]
fn the_walks_name_what_is_there() {
    let src = src();
    let text = fs::read_to_string(src.join("ARCHITECTURE.md")).expect("the architecture");
    let mut files = Vec::new();
    files_below(&src, &mut files);
    // Every other piece stands between backticks.
    let pieces: Vec<&str> = text.split('`').collect();
    let (mut named, mut missing) = (0, Vec::new());
    for (nth, path) in pieces.iter().enumerate().skip(1).step_by(2) {
        if !path.ends_with(".rs") {
            continue;
        }
        let found = files.iter().filter(|file| file.ends_with(path));
        let code: String = found.map(|file| fs::read_to_string(file).expect("a source")).collect();
        let follows = |at: &usize| matches!(pieces[at - 1].trim(), "" | ",");
        let functions = (nth + 2..pieces.len()).step_by(2).take_while(follows);
        for name in
            functions.map(|at| pieces[at]).take_while(|name| !name.contains(['.', '/', ' ']))
        {
            named += 1;
            if !code.contains(&format!("fn {name}(")) && !code.contains(&format!("fn {name}<")) {
                missing.push(format!("{path} {name}"));
            }
        }
        if code.is_empty() {
            missing.push((*path).to_owned());
        }
    }
    assert!(named > 50, "{named} functions");
    assert_eq!(missing, <[String; 0]>::default(), "named in ARCHITECTURE.md");
}

fn files_below(path: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(path).expect("a directory") {
        let path = entry.expect("a file").path();
        match path.is_dir() {
            true => files_below(&path, found),
            false => found.push(path),
        }
    }
}
