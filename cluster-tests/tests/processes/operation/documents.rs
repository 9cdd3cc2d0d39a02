//! Every link of the documents leads somewhere, in the source and in the Debian package. So does every name of a
//! document in code, messages, units and alerts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::child::Limited;
use cluster_tests::stock::workspace;

const INSTALLED: &str = "/usr/share/doc/packmaster/";
const COLUMNS_MAX: usize = 120;

/// The text files below `path`, with their contents.
fn texts(path: &Path) -> Vec<(PathBuf, String)> {
    let Ok(entries) = fs::read_dir(path) else {
        return fs::read_to_string(path).into_iter().map(|text| (path.to_owned(), text)).collect();
    };
    let is_generated =
        |path: &PathBuf| ["target", "corpus"].iter().any(|name| path.ends_with(name));
    let paths = entries.map(|entry| entry.expect("read a directory").path());
    paths.filter(|path| !is_generated(path)).flat_map(|path| texts(&path)).collect()
}

/// The text files of the project. Other directories of a checkout may contain anything.
fn sources() -> Vec<(PathBuf, String)> {
    let top = fs::read_dir(workspace()).expect("read the workspace");
    let files = top.map(|entry| entry.expect("read a name").path()).filter(|path| path.is_file());
    let directories = [".ci", "cluster-tests", "deploy", "proto", "src"];
    let all = files.chain(directories.map(|name| workspace().join(name)));
    all.flat_map(|path| texts(&path)).collect()
}

fn is_document(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// The lines outside of blocks of code.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("\n```").step_by(2).flat_map(str::lines)
}

/// The anchor that GitHub and its relatives make of a heading.
fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

/// `link` is a path relative to the file `from`, an anchor, or both.
fn leads_somewhere(from: &Path, link: &str) -> bool {
    let (path, wanted) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { from.to_owned() } else { from.with_file_name(path) };
    if wanted.is_empty() {
        return target.exists();
    }
    let text = fs::read_to_string(target).unwrap_or_default();
    prose(&text).any(|line| line.starts_with('#') && anchor(line) == wanted)
}

fn assert_links(files: &[(PathBuf, String)]) {
    let mut links = Vec::new();
    for (path, text) in files.iter().filter(|(path, _)| is_document(path)) {
        let starts = prose(text).flat_map(|line| line.split("](").skip(1));
        let targets = starts.filter_map(|rest| Some(rest.split_once(')')?.0));
        links.extend(targets.filter(|link| !link.contains("://")).map(|link| (path, link)));
    }
    assert!(!links.is_empty(), "no link was found");
    links.retain(|(path, link)| !leads_somewhere(path, link));
    assert!(links.is_empty(), "links that lead nowhere: {links:#?}");
}

/// The words of a text that could be paths, with their anchors.
fn paths(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/.#-_".contains(c));
    words.map(|word| word.trim_end_matches('.'))
}

#[test]
fn links_lead_somewhere_in_the_source() {
    assert_links(&sources());
}

#[test]
fn documents_that_code_and_configuration_name_exist() {
    let sources = sources();
    let documents = Vec::from_iter(sources.iter().filter(|(path, _)| is_document(path)));
    let exists = |word: &str| {
        let (name, anchor) = word.split_once('#').unwrap_or((word, ""));
        let name = name.trim_start_matches(['.', '/']);
        let mut named = documents.iter().filter(|(path, _)| path.ends_with(name));
        named.any(|(path, _)| leads_somewhere(path, &format!("#{anchor}")))
    };
    let is_name = |word: &&str| {
        let path = Path::new(word.split_once('#').map_or(*word, |(path, _)| path));
        is_document(path) && !word.starts_with(INSTALLED)
    };
    let mut missing = Vec::new();
    for (path, text) in &sources {
        let names = paths(text).filter(is_name);
        missing.extend(names.filter(|name| !exists(name)).map(|name| (path, name)));
    }
    assert!(missing.is_empty(), "documents that do not exist: {missing:#?}");
}

#[test]
fn links_lead_somewhere_in_the_package() {
    let installed = tempfile::tempdir().expect("create a directory");
    let mut build = Command::new(workspace().join("deploy/debian/build"));
    let built =
        build.arg("--documents").arg(installed.path()).output_in_time().expect("run the script");
    assert!(built.status.success(), "{built:?}");
    assert_links(&texts(installed.path()));
    for (path, text) in texts(&workspace().join("deploy")) {
        for name in paths(&text).filter_map(|word| word.strip_prefix(INSTALLED)) {
            assert!(installed.path().join(name).exists(), "{} names {name}", path.display());
        }
    }
}

/// A row of a table cannot be wrapped.
#[test]
fn the_lines_of_the_manual_fit_a_screen() {
    let manual = ["README.md", "deploy/guides"].map(|name| texts(&workspace().join(name)));
    for (path, text) in manual.iter().flatten() {
        for line in text.lines().filter(|line| !line.starts_with('|')) {
            assert!(line.chars().count() <= COLUMNS_MAX, "{}: {line}", path.display());
        }
    }
}

/// rustfmt silently skips a statement that contains a long string. A row of a table cannot be wrapped.
#[test]
fn the_lines_of_the_code_fit_a_screen() {
    let is_code = |path: &Path| path.extension().is_some_and(|end| end == "rs" || end == "proto");
    let mut too_long = Vec::new();
    for (path, text) in sources().iter().filter(|(path, _)| is_code(path)) {
        for (line, number) in text.lines().zip(1..) {
            if line.chars().count() > COLUMNS_MAX && !line.starts_with("//! |") {
                too_long.push(format!("{}:{number}", path.display()));
            }
        }
    }
    assert!(too_long.is_empty(), "over {COLUMNS_MAX} columns:\n{}", too_long.join("\n"));
}
