//! Finds the folder that has the requested state, or else the reason why none has it and what can be restored instead.

use packmaster_core::replica::{ReplicaError, SourceError};
use packmaster_core::shelf::Moment;

use super::folder::Folder;
use super::names::{FolderName, Piece};
use super::object::TransactionRef;
use super::survey::ArchiveListing;
use super::words;
use crate::false_times::FUTURE_US;
use crate::system::wall_us;

/// A folder, and optionally the piece at which its file is to end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FolderUpToPiece {
    pub folder: FolderName,
    pub piece: Option<Piece>,
}

impl std::str::FromStr for FolderUpToPiece {
    type Err = String;

    fn from_str(text: &str) -> Result<FolderUpToPiece, String> {
        let (folder, piece) = text.split_once('/').unwrap_or((text, ""));
        let malformed = "expected FOLDER or FOLDER/OBJECT, as `packmaster archive list` names them";
        let folder = FolderName::parse(folder).ok_or(malformed)?;
        let piece =
            if piece.is_empty() { None } else { Some(Piece::parse(piece).ok_or(malformed)?) };
        Ok(FolderUpToPiece { folder, piece })
    }
}

impl std::fmt::Display for FolderUpToPiece {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.folder)?;
        self.piece.iter().try_for_each(|piece| write!(f, "/{piece}"))
    }
}

#[derive(Debug)]
pub struct RestoreObstacle {
    pub why: String,
    /// The number of folders, from the oldest on, to search for the newest complete state before the requested state.
    pub folder_count: usize,
}

/// A state whose objects have all been read and found sound.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedState {
    pub up_to: FolderUpToPiece,
    /// None for a plain file.
    pub last_tx: Option<TransactionRef>,
    pub file_bytes: u64,
}

impl VerifiedState {
    pub fn restore_options_text(&self) -> String {
        let seq = self.last_tx.map(|last| format!(" --at-seq {}", last.seq));
        format!("--up-to {}{}", self.up_to, seq.unwrap_or_default())
    }
}

/// The index of the chosen folder, or the reason why no folder has the state.
pub type Choice = Result<usize, RestoreObstacle>;

/// Chooses the folder that has the state at `moment`, or the newest state if `moment` is None.
pub fn choose(listing: &mut ArchiveListing, moment: Option<Moment>) -> Result<Choice, SourceError> {
    let folders = listing.folders.len();
    if let Some(why) = listing.tie() {
        let why = format!("{why}: choose one with --up-to FOLDER");
        return Ok(Err(RestoreObstacle { why, folder_count: 0 }));
    }
    let Some(moment) = moment else {
        let newest = listing.folders.last_mut().expect("an archive has a folder");
        newest.load_whole()?;
        let fault = newest.why_incomplete().or(listing.broken_link_error.clone());
        let Some(why) = fault else { return Ok(Ok(folders - 1)) };
        return Ok(Err(RestoreObstacle { why, folder_count: folders }));
    };
    let folders = folders_begun_by(listing, moment)?;
    let mut obstacle: Option<(u32, RestoreObstacle)> = None;
    // Where the folder after the present one begins, and its timeline.
    let mut first = None::<TransactionRef>;
    let mut first_timeline = 0;
    for nth in (0..folders).rev() {
        let is_last = nth + 1 == listing.folders.len();
        let folder = &mut listing.folders[nth];
        // Within a timeline, files overlap. An earlier timeline has other transactions with the same numbers.
        if obstacle.as_ref().is_some_and(|(timeline, _)| *timeline != folder.name.timeline) {
            break;
        }
        let begins = folder.read_first_transaction()?;
        if begins.is_some_and(|begins| is_moment_before_tx(moment, begins)) {
            first = begins;
            first_timeline = folder.name.timeline;
            continue;
        }
        folder.load_whole()?;
        let fault = folder.why_incomplete();
        // If the next folder begins with the next seq, this folder's last state was current until that transaction.
        let adjoins = first.zip(folder.summary().last_transaction()).is_some_and(|(next, last)| {
            next.seq == last.seq + 1 && first_timeline == folder.name.timeline && fault.is_none()
        });
        if !folder.is_forked() && (adjoins || reaches_moment(folder, moment)) {
            return Ok(Ok(nth));
        }
        let is_intact = fault.is_none();
        let why = if is_last { fault.or(listing.broken_link_error.clone()) } else { fault };
        let why = why.unwrap_or_else(|| explain_missing_moment(folder, moment, first));
        obstacle
            .get_or_insert((folder.name.timeline, RestoreObstacle { why, folder_count: nth + 1 }));
        if begins.is_some() && is_intact {
            break;
        }
    }
    Ok(Err(obstacle.map(|(_, obstacle)| obstacle).unwrap_or_else(|| {
        let first = words::point(first.unwrap_or_default());
        RestoreObstacle { why: format!("the oldest available state is {first}"), folder_count: 0 }
    })))
}

/// The number of folders, from the oldest on, whose timelines had begun at `moment`. Until a rollback, the database
/// still had the commits that the rollback discarded.
fn folders_begun_by(listing: &mut ArchiveListing, moment: Moment) -> Result<usize, SourceError> {
    let Moment::Time(time_us) = moment else { return Ok(listing.folders.len()) };
    let mut folders = listing.folders.len();
    for nth in (1..folders).rev() {
        let (earlier, later) = listing.folders.split_at_mut(nth);
        let timeline = earlier[nth - 1].name.timeline;
        if timeline == later[0].name.timeline {
            continue;
        }
        let mut since_us = earlier[nth - 1].next_timeline_began_us()?;
        if since_us.is_none() {
            earlier[nth - 1].load_end()?;
            let last = earlier[nth - 1].last_known_piece().1.last_transaction();
            since_us = last.map(|last| last.time_us + 1);
        }
        if since_us.is_none_or(|since_us| since_us <= time_us) {
            break;
        }
        // The old folders of that timeline may be removed, while the new one still begins with their transactions.
        let oldest = earlier.iter_mut().find(|folder| folder.name.timeline == timeline);
        let first = oldest.expect("the timeline has a folder").read_first_transaction()?;
        if !first.is_some_and(|first| is_moment_before_tx(moment, first)) {
            folders = nth;
        }
    }
    Ok(folders)
}

fn is_moment_before_tx(moment: Moment, point: TransactionRef) -> bool {
    match moment {
        Moment::Seq(seq) => seq.0 < point.seq,
        Moment::Time(time_us) => time_us < point.time_us,
    }
}

/// Whether the available part of the folder's file reaches `moment`.
fn reaches_moment(folder: &Folder, moment: Moment) -> bool {
    let summary = folder.summary();
    // Ignore a time in the future, which a writer with a fast clock has recorded.
    let current_us = summary.current_us.filter(|current_us| *current_us <= wall_us() + FUTURE_US);
    summary.last_transaction().is_some_and(|last| match moment {
        Moment::Seq(seq) => seq.0 <= last.seq,
        Moment::Time(time_us) => time_us <= last.time_us.max(current_us.unwrap_or(0)),
    })
}

/// Explains why an intact folder that begins before `moment` does not have it. `next` is where the next folder begins.
fn explain_missing_moment(folder: &Folder, moment: Moment, next: Option<TransactionRef>) -> String {
    let summary = folder.summary();
    let Some(last) = summary.last_transaction() else {
        return "for that point the archive has only a plain Durus file, which contains neither seqs nor times"
            .into();
    };
    let (moment, until) = match moment {
        Moment::Seq(seq) => (format!("seq {seq}"), String::new()),
        Moment::Time(time_us) => {
            let current = summary.current_us.filter(|current_us| *current_us > last.time_us);
            let until =
                current.map(|us| format!(", which was current at {}", words::format_time(us)));
            (format!("the state at {}", words::format_time(time_us)), until.unwrap_or_default())
        }
    };
    let last = words::point(last);
    let reason = match next.map(words::point) {
        Some(next) => format!("it has nothing between {last}{until} and {next}"),
        None => format!("timeline {} ends with {last}{until}", folder.name.timeline),
    };
    format!("the archive lacks {moment}: {reason}")
}

/// The newest complete and intact state in these folders. Reads all of its objects.
pub fn newest_verified_state(
    folders: &mut [Folder],
) -> Result<Option<VerifiedState>, ReplicaError> {
    let mut best: Option<(u32, VerifiedState)> = None;
    for folder in folders.iter_mut().rev() {
        folder.load_whole()?;
        // The file before a pack may go further than the remains of the file after it.
        if let Some((timeline, whole)) = &best {
            let goes_further = seq_of(folder.summary().last_transaction()) > seq_of(whole.last_tx);
            if *timeline != folder.name.timeline || whole.last_tx.is_none() || !goes_further {
                break;
            }
        }
        folder.verify_all_pieces()?;
        let Some(whole) = restorable_state(folder) else { continue };
        if best.as_ref().is_none_or(|(_, best)| seq_of(whole.last_tx) > seq_of(best.last_tx)) {
            best = Some((folder.name.timeline, whole));
        }
        if folder.why_incomplete().is_none() {
            break;
        }
    }
    Ok(best.map(|(_, whole)| whole))
}

fn seq_of(point: Option<TransactionRef>) -> Option<u64> {
    point.map(|point| point.seq)
}

/// The state at the end of the folder's row of pieces; None if the row ends before the seal, which verifies the base.
pub fn restorable_state(folder: &Folder) -> Option<VerifiedState> {
    let summary = folder.summary();
    let state = summary.state.as_ref()?;
    if folder.name.base.generation.is_some() && state.seal_and_tip.is_none() {
        return None;
    }
    let up_to = FolderUpToPiece { folder: folder.name.clone(), piece: folder.last_piece() };
    let last_tx = if state.foreign.is_none() { summary.last_transaction() } else { None };
    Some(VerifiedState { up_to, last_tx, file_bytes: state.end })
}
