//! Reads the sources and checks the rules for handlers.

use std::fs;
use std::path::{Path, PathBuf};

fn src() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_owned()
}

/// The source files of a module, without its tests.
fn sources(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_file() {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let is_test = ["tests", "testing", "fixture", "test_disk", "mirror", "purity"]
            .contains(&name.as_str());
        if path.extension().is_some_and(|kind| kind == "rs")
            && !is_test
            && !name.ends_with("_tests")
        {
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

/// A source file of the node.
struct NodeSourceFile {
    /// Its module's path below `node`.
    path: Vec<String>,
    /// Without comments and tests.
    code: String,
}

/// The files in a folder of the node.
fn node_files(folder: &str) -> Vec<NodeSourceFile> {
    let node = src().join("node");
    let mut files = Vec::new();
    sources(&node.join(folder), &mut files);
    assert!(files.len() > 20, "{} files", files.len());
    let read = |file: PathBuf| {
        let name = file.strip_prefix(&node).expect("below the node").with_extension("");
        let name = name.to_string_lossy();
        let text = fs::read_to_string(&file).expect("read a source");
        let code = text.lines().take_while(|line| *line != "mod tests {");
        let code: Vec<&str> = code.filter_map(|line| line.split("//").next()).collect();
        let path = name.trim_end_matches("/mod").split('/').map(str::to_owned).collect();
        NodeSourceFile { path, code: code.join("\n") }
    };
    files.into_iter().map(read).collect()
}

/// The lines in a folder of the node for which `is_wanted` is true. It also gets the path of their module.
fn lines_in(folder: &str, is_wanted: impl Fn(&str, &[String]) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for NodeSourceFile { path, code } in node_files(folder) {
        let lines = code.lines().map(str::trim).filter(|line| is_wanted(line, &path));
        found.extend(lines.map(|line| format!("{}: {line}", path.join("::"))));
    }
    found
}

const NO_LINES: [String; 0] = [];

#[test]
fn the_state_and_each_handler_use_only_the_state_and_themselves() {
    let mut wrong = Vec::new();
    for NodeSourceFile { path, code } in
        node_files("state").into_iter().chain(node_files("handlers"))
    {
        let own = &path[..path.len().min(if path[0] == "state" { 1 } else { 2 })];
        let allowed = ["state::".to_owned(), format!("{}::", own.join("::"))];
        let used = code.split("crate::node::").skip(1).filter_map(|rest| rest.lines().next());
        let is_allowed =
            |used: &&str| allowed.iter().any(|begin| used.replace(';', "::").starts_with(begin));
        wrong.extend(used.filter(|used| !is_allowed(used)).map(|used| format!("{path:?}: {used}")));
        if code.contains(&"super::".repeat(path.len() - own.len() + 1)) {
            wrong.push(format!("{path:?}: super"));
        }
    }
    assert_eq!(wrong, NO_LINES);
}

#[test]
fn the_fields_of_the_contexts_parts_are_private() {
    let context: String = node_files("state").into_iter().map(|file| file.code).collect();
    let fields = |name: &str| {
        let (_, rest) = context.split_once(&format!("pub struct {name} {{"))?;
        Some(rest.split_once("\n}")?.0.lines().filter_map(|line| line.trim().split_once(": ")))
    };
    let types = fields("Context").expect("the context").map(|(_, part)| part.trim_end_matches(','));
    let parts: Vec<_> = types.filter(|part| *part != "Setup").filter_map(fields).collect();
    assert!(parts.len() > 10, "{} parts", parts.len());
    let is_visible = |name: &str| name.starts_with("pub") && !name.starts_with("pub(super)");
    let visible: Vec<_> =
        parts.into_iter().flatten().filter(|(name, _)| is_visible(name)).collect();
    assert_eq!(visible, []);
}

#[test]
fn the_fields_of_handlers_are_private() {
    let is_visible_field = |line: &str, path: &[String]| {
        let Some((before, _)) = line.split_once(": ") else { return false };
        match before.rsplit_once(' ') {
            Some(("pub" | "pub(crate)", _)) => true,
            Some(("pub(super)", _)) => path.len() == 2,
            Some((scope, _)) => scope.ends_with("node)"),
            None => false,
        }
    };
    assert_eq!(lines_in("handlers", is_visible_field), NO_LINES);
}
