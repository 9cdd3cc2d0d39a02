//! Why a node cannot build the base of a pack. In heartbeats and in the status, a phase has the form `CODE` or
//! `CODE: SENTENCE`. This file decodes that form.

use std::fmt;

/// What keeps a node from building the base, with the reason for people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PackObstacle<'a> {
    Failed(&'a str),
    /// The node's files lack the state that a restore goes back to.
    LacksState(&'a str),
}

impl<'a> PackObstacle<'a> {
    /// None for the ordinary phases.
    pub(crate) fn parse_from_phase(phase: &'a str) -> Option<PackObstacle<'a>> {
        match phase.split_once(": ")? {
            ("failed", why) => Some(PackObstacle::Failed(why)),
            ("lacks", why) => Some(PackObstacle::LacksState(why)),
            _ => None,
        }
    }

    pub(crate) fn phase_name(phase: &str) -> &str {
        phase.split_once(": ").map_or(phase, |(code, _)| code)
    }

    pub(crate) fn reason(self) -> &'a str {
        let (PackObstacle::Failed(why) | PackObstacle::LacksState(why)) = self;
        why
    }
}

/// The text of the phase.
impl fmt::Display for PackObstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PackObstacle::Failed(why) => write!(f, "failed: {why}"),
            PackObstacle::LacksState(why) => write!(f, "lacks: {why}"),
        }
    }
}
