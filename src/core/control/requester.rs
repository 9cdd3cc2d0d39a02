//! Who has asked for a decision. Commands, the history and the status have this as the text `asked_by`.

use std::fmt;

use super::AUTOMATIC;

/// The meaning of an `asked_by`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester<'a> {
    /// The cluster itself. For a pack, it gives the cause.
    Cluster(Option<&'a str>),
    /// An administrator or a client.
    Named(&'a str),
}

impl Requester<'_> {
    /// Decodes what `Display` writes.
    pub fn of(asked_by: &str) -> Requester<'_> {
        match asked_by.split_once(", ") {
            Some((AUTOMATIC, cause)) => Requester::Cluster(Some(cause)),
            None if asked_by == AUTOMATIC => Requester::Cluster(None),
            _ => Requester::Named(asked_by),
        }
    }
}

impl fmt::Display for Requester<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Requester::Cluster(Some(cause)) => write!(f, "{AUTOMATIC}, {cause}"),
            Requester::Cluster(None) => f.write_str(AUTOMATIC),
            Requester::Named(name) => f.write_str(name),
        }
    }
}
