//! `packmaster archive list` and `verify`.

use std::process::ExitCode;
use std::sync::Arc;

use indicatif::HumanBytes;
use packmaster_core::admin::shell::{printable, quoted};
use packmaster_core::replica::{ReplicaError, SourceError};
use packmaster_core::shelf::{Found, Progress, Scan};
use packmaster_server::disk::HashBehind;
use packmaster_server::errln;
use serde_json::json;

use super::choice::{Whole, whole_part};
use super::encoding::IdentityOption;
use super::folder::Folder;
use super::names::NEXT;
use super::object::{ObjectError, Point, get_piece};
use super::store::{self, Store};
use super::survey::Survey;
use super::words;
use crate::tools::replicate::Output;
use crate::tools::{error_text, print, progress};

/// Bytes that are verified between two steps of the progress bar.
const STEP_BYTES: u64 = 4 << 20;

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show the ranges of time that can be restored
    #[command(after_help = "\
This reads the names of the objects and little else, so it finds missing objects, but hardly damaged ones.
Exit status: 0 nothing is missing; 1 something is, or the archive cannot be read.
Example: packmaster archive list s3://bucket/site")]
    List(Args),
    /// Read everything, and say whether each range can be restored
    #[command(after_help = "\
Exit status: 0 all ranges can be restored; 1 one cannot, or the archive cannot be read.
Example: packmaster archive verify /mnt/nas/site")]
    Verify(Args),
}

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A directory or s3://BUCKET/PREFIX, as for replicate --archive
    #[arg(value_name = "DIR-OR-URL")]
    archive: String,
    #[command(flatten)]
    identity: IdentityOption,
    /// Format of standard output
    #[arg(long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// What can be restored from one folder.
pub struct Range {
    pub folder: String,
    timeline: u32,
    cluster: Option<String>,
    origin: Option<String>,
    first: Option<Point>,
    /// Its end; None if nothing can be restored.
    pub whole: Option<Whole>,
    current_us: Option<u64>,
    pub fault: Option<String>,
    /// It is encrypted, and there is no identity.
    is_locked: bool,
}

/// What can be restored from an archive.
pub struct Findings {
    pub ranges: Vec<Range>,
    /// Faults of the archive as a whole.
    pub faults: Vec<String>,
    /// What takes nothing away from any range.
    remarks: Vec<String>,
}

impl Findings {
    pub fn is_sound(&self) -> bool {
        self.faults.is_empty() && self.ranges.iter().all(|range| range.fault.is_none())
    }
}

pub fn run(verb: Verb) -> ExitCode {
    let (name, args, reads_all) = match &verb {
        Verb::List(args) => ("list", args, false),
        Verb::Verify(args) => ("verify", args, true),
    };
    let place = args.archive.strip_prefix("archive:").unwrap_or(&args.archive);
    let found = args
        .identity
        .keys()
        .map_err(|error| error_text(&error))
        .and_then(|keys| store::open(place, false, keys).map_err(|error| error.to_string()))
        .and_then(|store| inspect(&store, reads_all).map_err(|error| format!("{place}: {error}")));
    match (&found, args.output) {
        (Ok(found), Output::Text) => print(&as_text(found, place, reads_all)),
        (Ok(found), Output::Json) => print(&as_json(found, reads_all).to_string()),
        (Err(why), output) => {
            errln!("packmaster archive {name}: {why}");
            if output == Output::Json {
                print(&json!({"outcome": "failed", "message": why}).to_string());
            }
        }
    }
    ExitCode::from(u8::from(!found.is_ok_and(|found| found.is_sound())))
}

pub fn inspect(store: &Arc<dyn Store>, reads_all: bool) -> Result<Findings, ReplicaError> {
    let mut survey = Survey::of(store)?;
    if survey.folders.is_empty() && survey.unfinished.is_empty() {
        let why = "this is not an archive: replicate --archive creates one";
        return Err(SourceError::Refused(why.to_owned()).into());
    }
    let mut faults: Vec<_> = survey.tie().into_iter().chain(survey.doubt.clone()).collect();
    let unfinished = survey.unfinished.iter().map(|folder| {
        format!("the first object of {} is missing, or its upload has not ended", folder.name)
    });
    let mut remarks: Vec<_> = unfinished.collect();
    if survey.folders.is_empty() {
        faults.append(&mut remarks);
    }
    let names: Vec<_> = survey.folders.iter().map(|folder| folder.name.to_string()).collect();
    let mut ranges = Vec::new();
    for folder in &mut survey.folders {
        folder.examine()?;
        if reads_all {
            verify(folder)?;
            remarks.extend(damaged_spares(&**store, folder)?);
        }
        match folder.lists_next.then(|| folder.read_next()).transpose()? {
            Some(Ok(next)) if !names.contains(&next.folder) => {
                faults.push(format!("the folder {} is missing", printable(&next.folder)));
            }
            Some(Err(why)) => faults.push(format!("{}/{NEXT} {why}", folder.name)),
            _ => {}
        }
        let known = folder.furthest().1;
        ranges.push(Range {
            folder: folder.name.to_string(),
            timeline: folder.name.timeline,
            cluster: known.cluster.as_deref().map(printable),
            origin: known.origin.as_deref().map(printable),
            first: folder.summary().first,
            whole: whole_part(folder),
            current_us: folder.summary().current_us.filter(|current_us| *current_us > 0),
            fault: folder.fault(),
            is_locked: !folder.can_read(known),
        });
    }
    Ok(Findings { ranges, faults, remarks })
}

/// Reads the folder's file as a restore does, and verifies its chain.
fn verify(folder: &mut Folder) -> Result<(), ReplicaError> {
    let mut progress = progress();
    while whole_part(folder).is_some() && folder.can_read(folder.furthest().1) {
        let fetcher = folder.open();
        let mut scan = Scan::up_to(fetcher.as_file(), fetcher.len()).hashed_by(HashBehind::start());
        let scanned = loop {
            match scan.step(STEP_BYTES, &mut |_: Found<'_>| {}) {
                Ok(Progress::More) => progress(scan.position().0, fetcher.len()),
                other => break other,
            }
        };
        progress(fetcher.len(), fetcher.len());
        match scanned {
            Ok(_) => {
                folder.note_sound(&fetcher);
                break;
            }
            Err(error) => folder.learn(&fetcher, error.into())?,
        }
    }
    folder.check_row()
}

/// Reads the pieces that are not in the row: those after a gap, and those of writers that have overlapped.
fn damaged_spares(store: &dyn Store, folder: &Folder) -> Result<Vec<String>, SourceError> {
    let mut damaged = Vec::new();
    for piece in folder.pieces.iter().filter(|piece| folder.row().binary_search(piece).is_err()) {
        match get_piece(store, &folder.name, piece) {
            Ok(_) => {}
            Err(ObjectError::Store(error)) => return Err(error),
            Err(why) => {
                damaged.push(format!("{}/{piece}, which no restore uses, {why}", folder.name))
            }
        }
    }
    Ok(damaged)
}

/// The states that lie between two ranges and are in neither.
fn gap(before: &Range, after: &Range) -> Option<(Point, Point)> {
    let (last, first) = (before.whole.as_ref()?.last?, after.first?);
    (before.timeline == after.timeline && first.seq > last.seq + 1).then_some((last, first))
}

fn as_text(found: &Findings, place: &str, reads_all: bool) -> String {
    let mut lines = Vec::new();
    let newest = found.ranges.last().map(|range| range.timeline);
    for (nth, range) in found.ranges.iter().enumerate() {
        let before = nth.checked_sub(1).map(|before| &found.ranges[before]);
        if before.is_none_or(|before| before.timeline != range.timeline) {
            let cluster = range.cluster.as_ref().map(|name| format!(" of the cluster {name}"));
            let role =
                if Some(range.timeline) == newest { "the newest" } else { "ended by a rollback" };
            lines.push(format!(
                "Timeline {}{}, {role}",
                range.timeline,
                cluster.unwrap_or_default()
            ));
        }
        if let Some((last, first)) = before.and_then(|before| gap(before, range)) {
            lines.push(format!(
                "  gap: seq {} to {} cannot be restored",
                last.seq + 1,
                first.seq - 1
            ));
        }
        lines.push(format!("  {}", range.folder));
        match (&range.whole, range.first) {
            (Some(Whole { last: Some(last), bytes, .. }), Some(first)) => {
                lines.push(format!("    from {}", words::point(first)));
                lines.push(format!("    to   {}, {}", words::point(*last), HumanBytes(*bytes)));
            }
            (Some(whole), _) => {
                lines.push(format!(
                    "    a plain Durus file of {}, without seqs and times",
                    HumanBytes(whole.bytes)
                ));
            }
            (None, _) => lines.push("    nothing can be restored".to_owned()),
        }
        if let Some(current_us) = range.current_us.filter(|_| nth + 1 == found.ranges.len()) {
            lines.push(format!(
                "    the database had no later commit at {}",
                words::time(current_us)
            ));
        }
        match &range.fault {
            Some(fault) => lines.push(format!("    NOT WHOLE: {fault}")),
            None if reads_all && range.is_locked => lines.push(
                "    encrypted; its checksums are right. --identity also tries the key".to_owned(),
            ),
            None if range.is_locked => lines.push("    encrypted".to_owned()),
            None if reads_all => lines.push("    verified: can be restored".to_owned()),
            None => {}
        }
    }
    lines.extend(found.faults.iter().map(|fault| format!("NOT WHOLE: {fault}")));
    lines.extend(found.remarks.iter().map(|remark| format!("note: {remark}")));
    if found.ranges.last().is_some_and(|newest| newest.fault.is_some()) {
        lines.push(format!(
            "The ranges above end before their faults. To write the newest folder again, run `replicate --archive {}` \
             on its replica with --verify-all.",
            quoted(place)
        ));
    }
    lines.join("\n")
}

fn as_json(found: &Findings, reads_all: bool) -> serde_json::Value {
    let time = |point: Option<Point>| {
        point.filter(|point| point.time_us > 0).map(|point| words::time(point.time_us))
    };
    let range = |range: &Range| {
        let last = range.whole.as_ref().and_then(|whole| whole.last);
        let first = range.first.filter(|_| last.is_some());
        json!({
            "folder": range.folder, "timeline": range.timeline, "cluster": range.cluster, "origin": range.origin,
            "first_seq": first.map(|first| first.seq), "first_time": time(first),
            "last_seq": last.map(|last| last.seq), "last_time": time(last),
            "current_at": range.current_us.map(words::time),
            "bytes": range.whole.as_ref().map_or(0, |whole| whole.bytes),
            "whole": range.fault.is_none(), "fault": range.fault, "needs_identity": range.is_locked,
        })
    };
    let gaps = found.ranges.windows(2).filter_map(|pair| gap(&pair[0], &pair[1]));
    let gaps =
        gaps.map(|(last, first)| json!({"first_seq": last.seq + 1, "last_seq": first.seq - 1}));
    json!({
        "outcome": if found.is_sound() { "whole" } else { "not whole" }, "verified": reads_all,
        "ranges": found.ranges.iter().map(range).collect::<Vec<_>>(), "gaps": gaps.collect::<Vec<_>>(),
        "faults": found.faults, "notes": found.remarks,
    })
}
