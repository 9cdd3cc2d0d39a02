//! Advice as a value: a command, the host to run it on, and the reason. Whoever shows it turns it into text.
//!
//! People paste an advised command later, and sometimes into the wrong terminal. So it names a state by its seq, not by
//! its age; and if it stops a node or discards data, it does nothing to another node or cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextStep {
    /// A line for a shell, with its values quoted.
    pub command: String,
    /// Where to run it, as the words after "on". `None`: wherever the advice was asked for.
    pub host: Option<String>,
    /// Why to run it, and what else to do.
    pub reason: String,
}

/// Advises a command. Control characters are removed, since other nodes choose parts of these texts.
pub fn run(command: impl AsRef<str>, reason: impl AsRef<str>) -> NextStep {
    let [command, reason] = [command.as_ref(), reason.as_ref()].map(printable);
    NextStep { command, host: None, reason }
}

/// Advises the command of `ctl` with these arguments, in the form that the guides use.
pub fn ctl(arguments: impl fmt::Display, reason: impl AsRef<str>) -> NextStep {
    let arguments = arguments.to_string();
    let group = if arguments.starts_with("status") { "" } else { "ctl " };
    run(format!("packmaster {group}{arguments}"), reason)
}

impl NextStep {
    /// The same step, to be run on this host.
    pub fn on(self, host: impl AsRef<str>) -> NextStep {
        NextStep { host: Some(printable(host.as_ref())), ..self }
    }

    /// Whether this is a command of `ctl` for the nodes that gave the advice.
    pub fn is_for_asked_cluster(&self) -> bool {
        self.host.is_none()
            && ["packmaster ctl ", "packmaster status"]
                .iter()
                .any(|start| self.command.starts_with(start))
    }

    /// The host and the reason.
    pub fn comment(&self) -> String {
        self.host.iter().map(|host| format!("on {host}: ")).collect::<String>() + &self.reason
    }

    /// The form for lists, such as `next` in the status: the command, and the rest as a comment.
    pub fn shell_line(&self) -> String {
        format!("{}  # {}", self.command, self.comment())
    }
}

/// The form for the end of a message: the reason leads to the command, which has a line of its own.
impl fmt::Display for NextStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.host.as_ref().map(|host| format!(", run this on {host}"));
        write!(f, "{}{}:\nnext: {}", self.reason, place.unwrap_or_default(), self.command)
    }
}

/// The text as one word for a POSIX shell, without control characters.
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-:=@+,%".contains(c);
    let word = printable(word);
    if !word.is_empty() && word.chars().all(plain) {
        word
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Removes control characters, since texts of other nodes could contain commands for the terminal.
pub fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).collect()
}
