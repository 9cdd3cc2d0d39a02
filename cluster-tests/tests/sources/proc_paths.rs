//! Only one module names paths in `/proc`.

use std::path::Path;

use syn::Lit;
use syn::buffer::{Cursor, TokenBuffer};
use syn::visit::Visit;

use crate::modules::modules_of;

const OWNER: &str = "src/server/procfs";
/// The roots of all crates in `src/`.
const CRATES: [&str; 6] =
    ["src/main", "src/cli", "src/server", "src/server/build", "src/core", "src/features"];

#[test]
fn only_one_module_names_paths_in_proc() {
    let mut seen = 0;
    let mut wrong = Vec::new();
    for module in CRATES.into_iter().flat_map(modules_of) {
        let mut paths = ProcPaths::default();
        module.items.iter().for_each(|item| paths.visit_item(item));
        if module.path == Path::new(OWNER) {
            seen += paths.0.len();
        } else {
            wrong.extend(paths.0.iter().map(|path| format!("{}: {path}", module.path.display())));
        }
    }
    assert!(seen > 10, "only {seen} paths were found in {OWNER}");
    assert!(wrong.is_empty(), "add a function to {OWNER}.rs for these: {wrong:#?}");
}

#[test]
fn paths_are_found_in_macros_and_attributes() {
    let code = r#"
        /// /proc/comment
        #[arg(default_value = "/proc/attribute")]
        fn read() {
            open("/proc", b"/proc/bytes", c"/proc/c", "/processes", "no /proc/sentence");
            assert!(exists(format!("/proc/{pid}")));
        }"#;
    let mut paths = ProcPaths::default();
    paths.visit_file(&syn::parse_file(code).unwrap());
    assert_eq!(paths.0, ["/proc/attribute", "/proc", "/proc/bytes", "/proc/c", "/proc/{pid}"]);
}

/// The string literals that begin with the directory `/proc`.
#[derive(Default)]
struct ProcPaths(Vec<String>);

impl Visit<'_> for ProcPaths {
    fn visit_lit(&mut self, literal: &Lit) {
        let text = match literal {
            Lit::Str(text) => text.value(),
            Lit::ByteStr(bytes) => String::from_utf8_lossy_owned(bytes.value()),
            Lit::CStr(text) => text.value().to_string_lossy().into_owned(),
            _ => return,
        };
        if text.strip_prefix("/proc").is_some_and(|rest| !rest.starts_with(char::is_alphanumeric)) {
            self.0.push(text);
        }
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.visit_tokens(TokenBuffer::new2(call.tokens.clone()).begin());
    }

    fn visit_meta_list(&mut self, list: &syn::MetaList) {
        self.visit_tokens(TokenBuffer::new2(list.tokens.clone()).begin());
    }
}

impl ProcPaths {
    /// syn does not parse the arguments of macros and attributes.
    fn visit_tokens(&mut self, mut cursor: Cursor<'_>) {
        while let Some((_, next)) = cursor.token_tree() {
            if let Some((inside, ..)) = cursor.any_group() {
                self.visit_tokens(inside);
            } else if let Some((literal, _)) = cursor.literal() {
                self.visit_lit(&Lit::new(literal));
            }
            cursor = next;
        }
    }
}
