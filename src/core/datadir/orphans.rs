//! The files in which a node keeps what it has cut off or replaced.

/// The prefix of the names of all orphan files.
pub const ORPHANS_DIRECTORY: &str = "orphans/";
/// Greatest length of a header in bytes.
pub const HEADER_BYTES_MAX: u32 = 64 << 10;

/// What the name of an orphan contains if it is a whole data file that its node could not account for.
const UNACCOUNTED: &str = ".durus-unaccounted-";

pub(crate) fn unaccounted_name(data_file: &str, wall_us: u64) -> String {
    format!("{ORPHANS_DIRECTORY}{}{UNACCOUNTED}{wall_us}", data_file.trim_end_matches(".durus"))
}

/// Whether this is a whole data file that may have commits which its node lacks (`policy::leftovers`).
pub fn is_unaccounted(path: &str) -> bool {
    path.starts_with(ORPHANS_DIRECTORY) && path.contains(UNACCOUNTED)
}

/// The header of a file with transactions that were cut off.
pub struct OrphanFileHeader {
    /// Length of the header in bytes.
    pub header_len: u64,
    /// The generation of the file from which the transactions were cut off.
    pub generation: u64,
    /// Seq and offset of the last transaction before the cut.
    pub after: (u64, u64),
    /// Seq of the last transaction that was cut off.
    pub last_orphaned_seq: u64,
    /// The master for which the transactions were cut off.
    pub new_master_name: String,
    /// The time of the cut, in microseconds since 1970.
    pub cut_time_us: u64,
}

impl OrphanFileHeader {
    /// Parses the header at the start of a file; None if the file holds something else.
    pub fn parse(head: &[u8]) -> Option<OrphanFileHeader> {
        let end = head.windows(2).position(|two| two == b"\n\n")?;
        let text = str::from_utf8(&head[..end]).ok()?;
        let field =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let tip = |name: &str, part: &str| {
            let mut words = field(name)?.split(' ');
            words.find(|word| *word == part)?;
            words.next()?.parse::<u64>().ok()
        };
        Some(OrphanFileHeader {
            header_len: end as u64 + 2,
            generation: field("generation")?.parse().ok()?,
            after: (tip("after", "seq")?, tip("after", "offset")?),
            last_orphaned_seq: tip("to", "seq")?,
            new_master_name: field("cut_for")?.to_owned(),
            cut_time_us: field("cut_at_wall_us")?.parse().ok()?,
        })
    }
}
