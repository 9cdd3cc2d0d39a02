//! Which versions of packmaster can talk to each other, and use each other's data directories.
//!
//! A program speaks a range of protocol versions, and names both ends in its hello. Both sides use the newest version
//! that they share. A release still speaks the newest protocol of the release before it, so nodes can be upgraded one
//! at a time. Older releases speak that protocol too, but lack messages that this one relies on, and so are refused.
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
/// The oldest release that this program talks to.
const OLDEST_PEER: Release = Release(0, 9);
/// The protocol versions that this program speaks.
pub const PROTOCOLS: ProtocolVersionRange = ProtocolVersionRange { oldest: 1, newest: 1 };
/// The newest format of a data directory that this program can use, and the one that it writes.
pub const DIRECTORY_FORMAT: u32 = 1;
/// The oldest format that this program can use. It is never raised: every release opens what earlier ones have stored.
pub(crate) const OLDEST_DIRECTORY_FORMAT: u32 = 1;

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

/// This program cannot talk to the other side of a connection. Both sides show the message.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum VersionMismatch {
    /// The other side runs this version, which is before `OLDEST_PEER`.
    #[error(
        "packmaster {0} is too old for packmaster {PROGRAM_VERSION}. Upgrade all nodes, proxies and ctl one \
         release at a time, with {OLDEST_PEER} before {PROGRAM_VERSION}. Or stop all of them, and start \
         them with {PROGRAM_VERSION}"
    )]
    TooOld(String),
    /// The other side runs this version, with these protocols.
    #[error(
        "packmaster {0} with {1} cannot talk to packmaster {PROGRAM_VERSION} with {PROTOCOLS}. Versions may differ by \
         one release: install the version of the cluster's nodes, which `packmaster ctl upgrade check` shows on their \
         hosts"
    )]
    NoSharedProtocol(String, ProtocolVersionRange),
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
pub fn negotiate(hello: &Hello) -> Result<u32, VersionMismatch> {
    // A node does not tell its version to a caller that it has not authenticated. Its refusal is the answer then.
    let is_withheld = hello.program_version.is_empty() && !hello.refused.is_empty();
    let version = if is_withheld { "of an unknown version".to_owned() } else { release_of(hello) };
    let oldest = hello.protocol_version;
    let theirs = ProtocolVersionRange { oldest, newest: hello.protocol_newest.max(oldest) };
    match PROTOCOLS.shared_with(theirs) {
        None => Err(VersionMismatch::NoSharedProtocol(version, theirs)),
        Some(protocol) if is_withheld || Release::of(&version) >= Some(OLDEST_PEER) => Ok(protocol),
        Some(_) => Err(VersionMismatch::TooOld(version)),
    }
}

/// The version of the program that has sent this hello, fit for a message. The first release names none.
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

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.0, self.1)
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
    fn releases_before_the_previous_one_are_refused() {
        let of = |version: &str| negotiate(&Hello { program_version: version.into(), ..hello() });
        for version in ["0.9.0", "0.9.3", PROGRAM_VERSION, "0.100.0", "1.0.0"] {
            assert_eq!(of(version), Ok(1), "{version}");
        }
        for (version, named) in [("0.8.9", "0.8.9"), ("0.2.0", "0.2.0"), ("", "0.1.0"), ("x", "x")]
        {
            assert_eq!(of(version), Err(VersionMismatch::TooOld(named.into())));
        }
        assert!(negotiate(&Hello::default()).is_err());
    }

    #[test]
    fn a_refusal_without_a_version_is_not_taken_for_an_old_release() {
        let refusal = Hello { program_version: String::new(), refused: "no TLS".into(), ..hello() };
        assert_eq!(negotiate(&refusal), Ok(1));
    }
}
