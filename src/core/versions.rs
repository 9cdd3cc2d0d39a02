//! Which versions of packmaster can talk to each other, and use each other's data directories.
//!
//! A program speaks a range of protocol versions, and names both ends in its hello. Both sides use the newest version
//! that they share. A release still speaks the newest protocol of the release before it, so nodes can be upgraded one
//! at a time.
//!
//! The data directory has one format number, in `identity.toml`. A version that changes any file in a way that earlier
//! ones cannot read raises that number first. So a node refuses such a directory, and does not take its other files for
//! damaged ones and repair them.
//!
//! The commands of the Raft log have levels of their own (`control::COMMAND_LEVEL`).

use std::fmt;

use packmaster_proto::control::{Formats, Hello};

use crate::admin::render::shell::printable;

/// The version of this program.
pub const PROGRAM_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The protocol versions that this program speaks.
pub const PROTOCOLS: ProtocolVersionRange = ProtocolVersionRange { oldest: 1, newest: 1 };
/// The newest format of a data directory that this program can use, and the one that it writes.
pub const DIRECTORY_FORMAT: u32 = 1;
/// The oldest format that this program can use. It is never raised: every release opens what earlier ones have stored.
pub const OLDEST_DIRECTORY_FORMAT: u32 = 1;

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolVersionRange {
    /// The oldest version in the range.
    pub oldest: u32,
    /// The newest version in the range.
    pub newest: u32,
}

impl ProtocolVersionRange {
    /// The newest version in both ranges.
    pub fn shared_with(self, other: ProtocolVersionRange) -> Option<u32> {
        Some(self.newest.min(other.newest))
            .filter(|version| *version >= self.oldest.max(other.oldest))
    }
}

impl fmt::Display for ProtocolVersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.oldest == self.newest {
            write!(f, "protocol version {}", self.oldest)
        } else {
            write!(f, "protocol versions {} to {}", self.oldest, self.newest)
        }
    }
}

/// The other side of a connection shares no protocol version with this program. The message has no subject: the caller
/// puts "it", or that side's address, before it.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error(
    "runs packmaster {program} with {theirs}, and packmaster {PROGRAM_VERSION} uses {PROTOCOLS}. Versions may differ \
     by one release: install the version of the cluster's nodes, which `packmaster ctl upgrade check` shows on their \
     hosts"
)]
pub struct NoSharedProtocol {
    program: String,
    theirs: ProtocolVersionRange,
}

/// A hello with the versions of this program, and nothing else.
pub fn hello() -> Hello {
    Hello {
        protocol_version: PROTOCOLS.oldest,
        protocol_newest: PROTOCOLS.newest,
        program_version: PROGRAM_VERSION.to_owned(),
        knows_starting: true,
        ..Hello::default()
    }
}

/// The protocol version of a connection on which the other side has sent this hello.
pub fn negotiate(hello: &Hello) -> Result<u32, NoSharedProtocol> {
    let oldest = hello.protocol_version;
    let theirs = ProtocolVersionRange { oldest, newest: hello.protocol_newest.max(oldest) };
    PROTOCOLS.shared_with(theirs).ok_or_else(|| {
        let program = match hello.program_version.as_str() {
            "" => "of an unknown version".to_owned(),
            _ => release_of(hello),
        };
        NoSharedProtocol { program, theirs }
    })
}

/// The version of the program that has sent this hello, fit for a message.
pub fn release_of(hello: &Hello) -> String {
    match hello.program_version.as_str() {
        "" => "0.1.0".to_owned(),
        reported => printable(&reported.chars().take(32).collect::<String>()),
    }
}

/// The major and minor number of a version. The third number marks fixes, which change no format.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub struct Release(pub u64, pub u64);

impl Release {
    /// None if the version is unknown or malformed.
    pub fn of(version: &str) -> Option<Release> {
        let mut numbers = version.split('.').map(str::parse);
        Some(Release(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

/// Whether two versions are more than one release apart. Only neighbouring releases are tested together. Between major
/// versions this is false, and the formats decide.
pub fn skips_a_release(one: &str, other: &str) -> bool {
    match (Release::of(one), Release::of(other)) {
        (Some(one), Some(other)) if one.0 == other.0 => one.1.abs_diff(other.1) > 1,
        _ => false,
    }
}

/// The protocol versions and the directory format of this program, for the reports to other nodes.
pub fn formats() -> Formats {
    Formats {
        protocol_oldest: PROTOCOLS.oldest,
        protocol_newest: PROTOCOLS.newest,
        directory: DIRECTORY_FORMAT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_choose_the_newest_shared_version() {
        let range = |(oldest, newest)| ProtocolVersionRange { oldest, newest };
        let cases = [
            ((1, 1), (1, 1), Some(1)),
            ((1, 1), (1, 2), Some(1)),
            ((1, 3), (2, 4), Some(3)),
            ((2, 3), (1, 9), Some(3)),
            ((1, 1), (2, 3), None),
            ((0, 0), (1, 2), None),
        ];
        for (one, other, shared) in cases {
            assert_eq!(range(one).shared_with(range(other)), shared, "{one:?} {other:?}");
            assert_eq!(range(other).shared_with(range(one)), shared, "{other:?} {one:?}");
        }
    }

    #[test]
    fn a_hello_of_the_first_release_names_one_version() {
        assert_eq!(negotiate(&Hello { protocol_version: 1, ..Hello::default() }), Ok(1));
        assert!(negotiate(&Hello::default()).is_err());
    }
}
