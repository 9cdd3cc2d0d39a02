//! Reads the sources and checks that pure modules use no threads, sockets, files, clocks or randomness
//! (ARCHITECTURE.md, "Modules").

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const PURE: [&str; 21] = [
    "admin",
    "control",
    "datadir",
    "delays.rs",
    "durus",
    "failover",
    "milestones.rs",
    "node",
    "pack",
    "plausible.rs",
    "policy",
    "proxy",
    "raft",
    "recorder",
    "replica",
    "replication",
    "shelf",
    "storage",
    "tape.rs",
    "types.rs",
    "versions.rs",
];
const IMPURE: [&str; 13] = [
    "tokio",
    "mio::",
    "rustix",
    "getrandom::fill",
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
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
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
    if path.ends_with("tests") {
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
    const ALL_USE: [&str; 5] = ["delays", "milestones", "mutants", "tape", "work"];
    let src = src();
    let text = fs::read_to_string(src.join("ARCHITECTURE.md")).expect("the architecture");
    let table = text.lines().skip_while(|line| !line.ends_with("| uses |")).skip(2);
    let mut checked = 0;
    for row in table.take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, name, .., uses, _] = cells[..] else { panic!("{row}") };
        let name = name.trim_matches('`');
        if name == "node" {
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
    let core = src().join("node");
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

const MACHINES: [&str; 10] = [
    "clients",
    "generations",
    "leading",
    "mend",
    "names",
    "proxies",
    "restore",
    "role",
    "scrub",
    "status",
];
/// The modules of the core that know all machines. What is in neither list is the ground.
const ABOVE_MACHINES: [&str; 5] = ["heartbeat", "mod", "router", "start", "timers"];

/// A source file of the core.
struct CoreFile {
    /// Its module's path below `core`.
    path: Vec<String>,
    /// Without comments and tests.
    code: String,
}

fn core_files() -> Vec<CoreFile> {
    let core = src().join("node");
    let mut files = Vec::new();
    sources(&core, &mut files);
    assert!(files.len() > 30, "{} files", files.len());
    let read = |file: PathBuf| {
        let name = file.strip_prefix(&core).expect("below the core").with_extension("");
        let name = name.to_string_lossy();
        let text = fs::read_to_string(&file).expect("read a source");
        let code = text.lines().take_while(|line| *line != "mod tests {");
        let code: Vec<&str> = code.filter_map(|line| line.split("//").next()).collect();
        let path = name.trim_end_matches("/mod").split('/').map(str::to_owned).collect();
        CoreFile { path, code: code.join("\n") }
    };
    files.into_iter().map(read).collect()
}

/// The first names of the paths that begin with `prefix`. Of a group in braces, all names.
fn names_after<'a>(code: &'a str, prefix: &'a str) -> impl Iterator<Item = &'a str> {
    code.split(prefix).skip(1).flat_map(|rest| {
        let count = if rest.starts_with('{') { usize::MAX } else { 1 };
        let statement = rest.split(';').next().unwrap_or_default();
        statement.split(|c: char| !c.is_alphanumeric() && c != '_').take(count)
    })
}

#[test]
fn neither_the_ground_nor_a_machine_uses_a_machine() {
    let mut wrong = Vec::new();
    for CoreFile { path, code } in core_files() {
        if ABOVE_MACHINES.contains(&path[0].as_str()) {
            continue;
        }
        let up = "super::".repeat(path.len());
        for used in names_after(&code, "core::").chain(names_after(&code, &up)) {
            let is_above =
                MACHINES.contains(&used) || ABOVE_MACHINES.contains(&used) || used == "Core";
            if is_above && used != path[0] {
                wrong.push(format!("{} uses {used}", path.join("::")));
            }
        }
    }
    assert_eq!(wrong, <[String; 0]>::default());
}

/// The lines of machines for which `is_it` is true. It also gets the depth of the module, which is 1 for a machine.
fn lines_of_machines(is_it: impl Fn(&str, usize) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for CoreFile { path, code } in core_files() {
        if MACHINES.contains(&path[0].as_str()) {
            let lines = code.lines().map(str::trim).filter(|line| is_it(line, path.len()));
            found.extend(lines.map(|line| format!("{}: {line}", path.join("::"))));
        }
    }
    found
}

/// Other modules could call such a method without naming the machine.
#[test]
fn no_machine_adds_methods_to_the_context() {
    let is_impl = |line: &str, _| line.starts_with("impl") && line.contains("Context {");
    assert_eq!(lines_of_machines(is_impl), <[String; 0]>::default());
}

#[test]
fn the_fields_of_machines_are_private() {
    let is_visible_field = |line: &str, depth: usize| {
        let Some((before, _)) = line.split_once(": ") else { return false };
        match before.rsplit_once(' ') {
            Some(("pub" | "pub(crate)", _)) => true,
            Some(("pub(super)", _)) => depth == 1,
            Some((scope, _)) => scope.ends_with("core)"),
            None => false,
        }
    };
    assert_eq!(lines_of_machines(is_visible_field), <[String; 0]>::default());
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
