//! Breaks the lines of a status to the width of a terminal. A line is a label and a text, and continues under the text.
//!
//! A word that is longer than a line stays whole, so that a path can be copied.

use crate::next_step::{NextStep, printable};

/// Where the text begins after a label.
const INDENT: &str = "        ";

/// Wraps each labelled line of the text to `width`. The result ends in a newline, unless it is empty.
pub fn labelled(text: &str, width: usize) -> String {
    text.lines().map(|line| fill(printable(line).split(' '), "", INDENT, width)).collect()
}

/// Wraps one line, and indents its continuation lines to `column`.
pub fn indented(line: &str, column: usize, width: usize) -> String {
    fill(printable(line).split(' '), "", &" ".repeat(column), width)
}

/// Wraps a text that has no label, without an indent.
pub fn paragraph(text: &str, width: usize) -> String {
    fill(printable(text).split(' '), "", "", width)
}

/// Labels and wraps a step. What follows the label can still be pasted into a shell.
pub(crate) fn wrap_step(step: &NextStep, width: usize) -> String {
    let [command, why] =
        [format!("next    {}", step.command), step.comment()].map(|text| printable(&text));
    let line = if why.is_empty() { command.clone() } else { format!("{command}  # {why}") };
    if line.chars().count() <= width {
        return line + "\n";
    }
    let mut outside = unquoted_char_tracker();
    let comment = format!("{INDENT}# ");
    fill(command.split(|c| outside(c) && c == ' '), " \\", &format!("{INDENT}  "), width)
        + &fill(format!("{comment}{why}").split(' '), "", &comment, width)
}

/// An indented command that can be pasted into a shell, after its comment if it has one.
pub fn example(line: &str, width: usize) -> String {
    let (command, comment) = line.trim().split_once(" # ").unwrap_or((line.trim(), ""));
    let command = format!("  {}", command.trim_end());
    let mut outside = unquoted_char_tracker();
    let comment =
        (!comment.is_empty()).then(|| fill(format!("  # {comment}").split(' '), "", "  # ", width));
    comment.unwrap_or_default()
        + &fill(command.split(|c| outside(c) && c == ' '), " \\", "      ", width)
}

/// A predicate that takes a command's characters in order, and says if each is outside the quotes of `shell::quoted`.
fn unquoted_char_tracker() -> impl FnMut(char) -> bool {
    let mut quoted = false;
    let mut escaped = false;
    move |c| {
        quoted ^= c == '\'' && !escaped;
        escaped = c == '\\' && !quoted;
        !quoted
    }
}

/// Fills lines of `width` with the words. A broken line ends with `end`, and the next one begins with `begin`.
fn fill<'a>(
    mut words: impl Iterator<Item = &'a str>,
    end: &str,
    begin: &str,
    width: usize,
) -> String {
    let mut out = words.next().unwrap_or_default().to_owned();
    let mut used = out.chars().count();
    for word in words {
        let len = word.chars().count();
        if used + 1 + len + end.len() > width && used > begin.len() {
            out += &format!("{end}\n{begin}{word}");
            used = begin.len() + len;
        } else {
            out += &format!(" {word}");
            used += 1 + len;
        }
    }
    out + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_broken_only_where_a_shell_joins_it_again() {
        let line = concat!(
            r"packmaster node --config '/a  # b/it'\''s here' --set node=n3",
            "  # on h: n3's port refuses connections"
        );
        let broken = r"next    packmaster node --config \
          '/a  # b/it'\''s here' --set \
          node=n3
        # on h: n3's port refuses
        # connections
";
        let (command, why) = line.rsplit_once("  # ").unwrap();
        assert_eq!(wrap_step(&crate::next_step::run(command, why), 40), broken);
    }
}
