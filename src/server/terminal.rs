//! Safe output to terminals and logs. Texts may come from clients, other nodes or files, and their control characters
//! could control a terminal. All text leaves the process through `escaped`; the crates deny `println!`.

use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::{Mutex, OnceLock};

use crate::system::lock;

/// Escapes control characters, and characters that reorder a line, as JSON does. So JSON keeps its meaning. The
/// characters in `kept` are not escaped.
pub(crate) fn escaped<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_unsafe = |c: char| {
        (c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'))
            && !kept.contains(&c)
    };
    if !text.contains(is_unsafe) {
        return text.into();
    }
    text.chars()
        .map(|c| if is_unsafe(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() })
        .collect::<String>()
        .into()
}

/// Escapes control characters except newlines and tabs. Each write must consist of whole UTF-8 characters, so a
/// `BufWriter` must be wrapped by this writer, not the other way round.
pub struct EscapingWriter<W>(pub W);

impl<W: Write> Write for EscapingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(escaped(&String::from_utf8_lossy(bytes), &['\n', '\t']).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Writes a line in one piece. Errors are ignored, since a reader such as `head` may have closed the pipe.
pub fn write_line(to: impl Write, line: std::fmt::Arguments<'_>) {
    let _ = EscapingWriter(to).write_all(format!("{line}\n").as_bytes());
}

static OUTPUT_ERROR: OnceLock<String> = OnceLock::new();

/// Standard output for a command with a verdict. No write fails, so the command reaches its verdict even if the reader
/// has gone. Any other error makes it fail at its end.
struct TolerantStdout;

impl Write for TolerantStdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = note_output_error(io::stdout().write_all(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let _ = note_output_error(io::stdout().flush());
        Ok(())
    }
}

/// Standard output for many lines. It is flushed when it is dropped, and its errors are handled as by [`print_line`].
pub fn buffered_stdout() -> impl Write {
    EscapingWriter(io::BufWriter::new(TolerantStdout))
}

/// Writes a line to standard output. The command goes on after an error, and fails at its end.
pub fn print_line(line: std::fmt::Arguments<'_>) {
    match &mut *lock(&DIVERTED_LINES) {
        None => write_line(TolerantStdout, line),
        Some(lines) => {
            write_line(io::stderr(), line);
            lines.push(line.to_string());
        }
    }
}

static DIVERTED_LINES: Mutex<Option<Vec<String>>> = Mutex::new(None);

/// Lets [`print_line`] write to standard error, and keep its lines.
pub(crate) fn begin_diverting_lines() {
    *lock(&DIVERTED_LINES) = Some(Vec::new());
}

/// The kept lines; None if none were diverted.
pub(crate) fn end_diverting_lines() -> Option<Vec<String>> {
    lock(&DIVERTED_LINES).take()
}

/// Lets the command fail at its end if this write to standard output has failed. Returns its argument.
pub fn note_output_error(written: io::Result<()>) -> io::Result<()> {
    if let Some(error) =
        written.as_ref().err().filter(|error| error.kind() != io::ErrorKind::BrokenPipe)
    {
        OUTPUT_ERROR.get_or_init(|| error.to_string());
    }
    written
}

/// Why output was lost. A reader that has closed the pipe wanted no more.
pub fn output_error() -> Option<&'static str> {
    OUTPUT_ERROR.get().map(String::as_str)
}

/// In place of `println!`.
#[macro_export]
macro_rules! outln {
    ($($format:tt)+) => { $crate::terminal::print_line(format_args!($($format)+)) };
}

/// In place of `eprintln!`.
#[macro_export]
macro_rules! errln {
    ($($format:tt)+) => { $crate::terminal::write_line(std::io::stderr(), format_args!($($format)+)) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_passes_with_a_control_character_and_json_keeps_its_meaning() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..10_000 {
            let mut any = || {
                let range = ['\0'..='\u{a0}', '\u{2020}'..='\u{2070}', '\0'..=char::MAX]
                    [random.usize(..3)]
                .clone();
                random.char(range)
            };
            let text: String = std::iter::repeat_with(&mut any).take(12).collect();
            let line = escaped(&text, &[]);
            assert!(!line.contains(|c: char| c.is_control() || c == '\u{202e}'), "{line:?}");
            let mut out = EscapingWriter(Vec::new());
            serde_json::to_writer(&mut out, &text).unwrap();
            let json = String::from_utf8(out.0).unwrap();
            assert!(!json.contains(char::is_control), "{json:?}");
            assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }
        assert_eq!(escaped("é\x1b[31m\n", &['\n']), "é\\u001b[31m\n");
    }
}
