//! Compares the sources with what `ARCHITECTURE.md` and `CONTRIBUTING.md` say about them.

use std::fs;
use std::path::{Path, PathBuf};

pub fn root() -> &'static Path {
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
pub fn picture() -> Vec<PathBuf> {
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
