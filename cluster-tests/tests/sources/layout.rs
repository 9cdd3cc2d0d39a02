//! Compares the sources with what `ARCHITECTURE.md` and `CONTRIBUTING.md` say about them.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// The Rust files below a directory, as paths from the root, with their texts.
fn sources(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root().join(dir)).unwrap() {
        let path = dir.join(entry.unwrap().file_name());
        if root().join(&path).is_dir() && !path.ends_with("target") {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push((path.clone(), fs::read_to_string(root().join(path)).unwrap()));
        }
    }
    found
}

/// The folders in the picture at the head of `ARCHITECTURE.md`, from top to bottom.
fn picture() -> Vec<PathBuf> {
    let text = fs::read_to_string(root().join("src/ARCHITECTURE.md")).unwrap();
    let mut folders = Vec::new();
    let mut above = Vec::new();
    for line in text.split("```").nth(1).expect("a picture").lines().skip(1) {
        let indent = line.chars().take_while(|c| !c.is_ascii_alphabetic()).count();
        let rest: String = line.chars().skip(indent).collect();
        if let Some(name) = rest.split(' ').next().and_then(|word| word.strip_suffix('/')) {
            above.truncate(indent / 4);
            above.push(name.to_owned());
            folders.push(PathBuf::from_iter(&above));
        }
    }
    folders
}

/// The modules that a file of a crate in `src/` names outside of its tests, as paths from the root.
fn imports(file: &Path, text: &str) -> Vec<PathBuf> {
    let mut module = file.with_extension("");
    if module.ends_with("mod") {
        module.pop();
    }
    let code = text.lines().take_while(|line| *line != "mod tests {");
    let code = String::from_iter(code.flat_map(|line| [line.split("//").next().unwrap(), " "]));
    // `pub(in crate::...)` is a visibility, and must not count as an import.
    let code = code.replace("pub(in crate", "");
    let mut found = Vec::new();
    let mut group: Option<&str> = None;
    for word in code.split(|c: char| !c.is_alphanumeric() && !"_:{;".contains(c)) {
        for word in word.split_inclusive(['{', ';']) {
            let path = format!("{}{}", group.unwrap_or(""), word.trim_end_matches(['{', ';']));
            if word.ends_with("::{") && group.is_none() {
                group = word.strip_suffix('{');
                continue;
            } else if word.ends_with(';') {
                group = None;
            }
            if !path.starts_with("crate::") && !path.starts_with("super::") || path.ends_with("::")
            {
                continue;
            }
            let mut target = module.clone();
            for name in path.split("::") {
                match name {
                    "crate" => target = file.iter().take(2).collect(),
                    "super" => drop(target.pop()),
                    name => target.push(name),
                }
            }
            found.push(target);
        }
    }
    found
}

#[test]
fn the_picture_is_the_tree() {
    let folders = picture();
    for folder in &folders {
        assert!(root().join(folder).is_dir(), "{folder:?} is only in the picture");
    }
    for dir in ["src", "src/cli", "src/server", "src/core"] {
        for entry in fs::read_dir(root().join(dir)).unwrap() {
            let path = Path::new(dir).join(entry.unwrap().file_name());
            assert!(!root().join(&path).is_dir() || folders.contains(&path), "add {path:?}");
        }
    }
}

/// A folder may import the folders below it in the picture, and the files at the top of its crate. It may not import
/// other files in its parent folder, because those files connect the folders.
#[test]
fn imports_run_downward() {
    let folders = picture();
    let mut seen = 0;
    let mut wrong = Vec::new();
    for (place, folder) in folders.iter().enumerate() {
        let depth = folder.iter().count();
        let parent = folder.parent().unwrap();
        if !folder.starts_with("src") || depth < 3 {
            continue;
        }
        for (file, text) in sources(folder) {
            let name = file.to_str().unwrap();
            if ["tests", "testing.rs", "fixture.rs"].iter().any(|test| name.contains(test)) {
                continue;
            }
            for target in imports(&file, &text).iter().filter(|path| path.starts_with(parent)) {
                seen += 1;
                let beside: PathBuf = target.iter().take(depth).collect();
                let other = folders.iter().position(|folder| *folder == beside);
                if other.map_or(depth > 3, |other| other < place) {
                    wrong.push(format!("{name} uses {}", target.display()));
                }
            }
        }
    }
    assert!(seen > 1000, "only {seen} imports were found");
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// A long-run test needs both the name prefix and the `ignore` attribute, or it runs in the wrong suite, or never.
#[test]
fn tests_of_the_long_run_have_its_name_and_are_ignored() {
    let name = concat!("fn long_", "run_");
    let mark = concat!("#[ignore = ", "\"the long run\"]");
    let mut count = 0;
    for (file, text) in ["src", "cluster-tests"].iter().flat_map(|dir| sources(Path::new(dir))) {
        let code = text.lines().map(str::trim).filter(|line| *line != "#[test]");
        for pair in Vec::from_iter(code).windows(2) {
            assert_eq!(pair[0] == mark, pair[1].starts_with(name), "{file:?}: {pair:?}");
            count += usize::from(pair[0] == mark);
        }
    }
    assert!(count > 10, "only {count} tests were found");
}

/// The walks in ARCHITECTURE.md name functions as "`file.rs` `function`, `function`": all of them exist.
#[test]
fn the_walks_name_what_is_there() {
    let text = fs::read_to_string(root().join("src/ARCHITECTURE.md")).expect("the architecture");
    let files = sources(Path::new("src"));
    // Every other piece stands between backticks.
    let pieces: Vec<&str> = text.split('`').collect();
    let mut named = 0;
    let mut missing = Vec::new();
    for (nth, path) in pieces.iter().enumerate().skip(1).step_by(2) {
        if !path.ends_with(".rs") {
            continue;
        }
        let found = files.iter().filter(|(file, _)| file.ends_with(path));
        let code: String = found.map(|(_, text)| text.as_str()).collect();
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
    assert!(named > 30, "{named} functions");
    assert!(missing.is_empty(), "only in ARCHITECTURE.md: {missing:#?}");
}
