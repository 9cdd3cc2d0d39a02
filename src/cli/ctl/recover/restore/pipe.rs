//! Copies the state for a restore from a pipe into a file, since it must be read more than once.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use packmaster_server::disk::private;

use crate::client::{Failure, refused};

const STANDARD_INPUT_NAMES: [&str; 2] = ["-", "/dev/stdin"];

pub(super) fn parse_dash(word: &str) -> Result<String, &'static str> {
    (word == "-").then(|| word.to_owned()).ok_or("name a file or an archive with --from")
}

pub(super) fn is_pipe(from: &str) -> bool {
    STANDARD_INPUT_NAMES.contains(&from)
        || Path::new(from).metadata().is_ok_and(|file| file.file_type().is_fifo())
}

/// Returns the pipe's name for messages.
pub(super) fn copy_to_file<'a>(from: &'a str, path: &Path) -> Result<&'a str, Failure> {
    let is_standard_input = STANDARD_INPUT_NAMES.contains(&from);
    if is_standard_input && io::stdin().is_terminal() {
        return Err(refused(
            "standard input is a terminal: add <FILE, and run kubectl or docker without -t",
        ));
    }
    let name = if is_standard_input { "the file on standard input" } else { from };
    let copied = private::create_file(path).and_then(|mut file| {
        if is_standard_input {
            io::copy(&mut io::stdin(), &mut file)
        } else {
            io::copy(&mut File::open(from)?, &mut file)
        }
    });
    match copied {
        Ok(0) => {
            Err(refused(format!("{name} has no data. With kubectl exec or docker exec, add -i")))
        }
        Ok(_) => Ok(name),
        Err(error) => Err(refused(format!(
            "cannot copy {name} to {}: {error}. TMPDIR needs space for it",
            path.display()
        ))),
    }
}
