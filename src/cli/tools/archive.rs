//! `packmaster archive list` and `verify`.

use std::process::ExitCode;

use indicatif::HumanBytes;
use packmaster_core::admin::render::shell::{printable, quoted};
pub(crate) use packmaster_server::archive::{
    ArchiveEncryptionKeys, ArchiveUpdateRequest, FolderUpToPiece, Patience, Reader, RestoreError,
    RestorePoint, SecretKeyFileArg, UpToDateAt, VerifiedState, WriteError, WriteOutcome, Writer,
    newest_settings, open, restore,
};
use packmaster_server::archive::{
    FolderRecipients, RestorableInventory, RestorableRange, TransactionRef, gap, inspect_archive,
    words,
};
use packmaster_server::errln;
use serde_json::json;

use crate::tools::replicate::ReplicateOutputFormat;
use crate::tools::{error_text, print, progress_bar_callback};

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show the ranges of time that can be restored
    #[command(after_help = "\
This reads little more than the names of the objects, so it finds missing objects, but rarely damaged ones.
Exit status: 0 nothing is missing; 1 something is, or the archive cannot be read.
Example: packmaster archive list s3://bucket/site")]
    List(Args),
    /// Read the whole archive, and report whether each range can be restored
    #[command(after_help = "\
Exit status: 0 all ranges can be restored; 1 one cannot, or the archive cannot be read.
Example: packmaster archive verify /mnt/nas/site")]
    Verify(Args),
}

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The archive: a directory or s3://BUCKET/PREFIX, as in the setting archive.url or in replicate --archive
    #[arg(value_name = "DIR-OR-URL")]
    archive: String,
    #[command(flatten)]
    identity: SecretKeyFileArg,
    /// Format of standard output
    #[arg(long, value_enum, default_value_t = ReplicateOutputFormat::Text)]
    output: ReplicateOutputFormat,
}

pub fn run(verb: Verb) -> ExitCode {
    let (name, args, reads_all) = match &verb {
        Verb::List(args) => ("list", args, false),
        Verb::Verify(args) => ("verify", args, true),
    };
    let place = args.archive.trim_prefix("archive:");
    let inventory = read_inventory(place, &args.identity, reads_all);
    match (&inventory, args.output) {
        (Ok(inventory), ReplicateOutputFormat::Text) => {
            print(&inventory_as_text(inventory, place, reads_all))
        }
        (Ok(inventory), ReplicateOutputFormat::Json) => {
            print(&inventory_as_json(inventory, reads_all).to_string())
        }
        (Err(why), output) => {
            errln!("packmaster archive {name}: {why}");
            if output == ReplicateOutputFormat::Json {
                print(&json!({"outcome": "failed", "message": why}).to_string());
            }
        }
    }
    ExitCode::from(u8::from(!inventory.is_ok_and(|inventory| inventory.is_sound())))
}

fn read_inventory(
    place: &str,
    identity: &SecretKeyFileArg,
    reads_all: bool,
) -> Result<RestorableInventory, String> {
    let keys = identity.keys().map_err(|error| error_text(&error))?;
    let store =
        open(place, false, keys, Patience::OF_COMMAND).map_err(|error| error.to_string())?;
    let inventory = inspect_archive(&store, reads_all, &mut progress_bar_callback());
    inventory.map_err(|error| format!("{place}: {error}"))
}

fn inventory_as_text(inventory: &RestorableInventory, place: &str, reads_all: bool) -> String {
    let mut lines = Vec::new();
    let newest = inventory.ranges.last().map(|range| range.timeline);
    for (nth, range) in inventory.ranges.iter().enumerate() {
        let before = nth.checked_sub(1).map(|before| &inventory.ranges[before]);
        if before.is_none_or(|before| before.timeline != range.timeline) {
            let cluster = range.cluster.as_ref().map(|name| format!(" of the cluster {name}"));
            let cluster = cluster.unwrap_or_default();
            let role = if Some(range.timeline) == newest {
                "the newest"
            } else {
                "ended by a rollback or a takeover"
            };
            lines.push(format!("Timeline {}{cluster}, {role}", range.timeline));
        }
        if let Some((last, first)) = before.and_then(|before| gap(before, range)) {
            let missing = format!("seq {} to {}", last.seq + 1, first.seq - 1);
            lines.push(format!("  gap: {missing} cannot be restored"));
        }
        lines.push(format!("  {}", range.folder));
        match (&range.newest_state, range.first_tx) {
            (Some(VerifiedState { last_tx: Some(last), file_bytes, .. }), Some(first)) => {
                lines.push(format!("    from {}", words::point(first)));
                let size = HumanBytes(*file_bytes);
                lines.push(format!("    to   {}, {size}", words::point(*last)));
            }
            (Some(whole), _) => {
                let size = HumanBytes(whole.file_bytes);
                lines.push(format!("    a plain Durus file of {size}, without seqs and times"));
            }
            (None, _) => lines.push("    nothing can be restored".to_owned()),
        }
        if nth + 1 == inventory.ranges.len()
            && let Some(time) = range.up_to_date_at_us.map(words::format_time)
        {
            lines.push(format!("    the database had no newer commit as of {time}"));
        }
        lines.extend(range.writer.iter().map(|writer| format!("    last written by {writer}")));
        lines.push(format!("    {}", printable(&describe_encryption(&range.recipients))));
        match &range.why_incomplete {
            Some(fault) => lines.push(format!("    NOT WHOLE: {fault}")),
            None if reads_all && range.needs_secret_key => lines.push(
                "    its checksums are correct. Add --identity to test decryption too".to_owned(),
            ),
            None if reads_all => lines.push("    verified: can be restored".to_owned()),
            None => {}
        }
    }
    lines.extend(inventory.faults.iter().map(|fault| format!("NOT WHOLE: {fault}")));
    lines.extend(inventory.remarks.iter().map(|remark| format!("note: {remark}")));
    if inventory.ranges.last().is_some_and(|newest| newest.why_incomplete.is_some()) {
        lines.push(format!(
            "Each range above ends before its first fault. To write the newest folder again, run `replicate --archive \
             {}` on its replica with --verify-all.",
            quoted(place)
        ));
    }
    lines.join("\n")
}

fn describe_encryption(encryption: &FolderRecipients) -> String {
    match encryption {
        FolderRecipients::To(keys) if keys.is_empty() => "not encrypted".to_owned(),
        FolderRecipients::To(keys) => {
            format!("encrypted; needs the secret key of {}", keys.join(" or "))
        }
        FolderRecipients::Unknown(keys) if keys.is_empty() => {
            "encrypted by an earlier version, which did not record the key".to_owned()
        }
        FolderRecipients::Unknown(keys) => format!(
            "encrypted by an earlier version, with changing keys; may need the secret keys of {}",
            keys.join(" and ")
        ),
    }
}

fn inventory_as_json(inventory: &RestorableInventory, reads_all: bool) -> serde_json::Value {
    let time = |point: Option<TransactionRef>| {
        point.filter(|point| point.time_us > 0).map(|point| words::format_time(point.time_us))
    };
    let range = |range: &RestorableRange| {
        let last = range.newest_state.as_ref().and_then(|whole| whole.last_tx);
        let first = last.and(range.first_tx);
        let (FolderRecipients::To(recipients) | FolderRecipients::Unknown(recipients)) =
            &range.recipients;
        json!({
            "encrypted": range.recipients != FolderRecipients::To(Vec::new()), "recipients": recipients,
            "folder": range.folder, "timeline": range.timeline, "cluster": range.cluster,
            "origin": range.cluster_id,
            "first_seq": first.map(|first| first.seq), "first_time": time(first),
            "last_seq": last.map(|last| last.seq), "last_time": time(last),
            "current_at": range.up_to_date_at_us.map(words::format_time),
            "bytes": range.newest_state.as_ref().map_or(0, |whole| whole.file_bytes),
            "whole": range.why_incomplete.is_none(), "fault": range.why_incomplete,
            "needs_identity": range.needs_secret_key, "writer": range.writer,
        })
    };
    let gaps = inventory.ranges.windows(2).filter_map(|pair| gap(&pair[0], &pair[1]));
    let gaps =
        gaps.map(|(last, first)| json!({"first_seq": last.seq + 1, "last_seq": first.seq - 1}));
    json!({
        "outcome": if inventory.is_sound() { "whole" } else { "not whole" }, "verified": reads_all,
        "ranges": inventory.ranges.iter().map(range).collect::<Vec<_>>(), "gaps": gaps.collect::<Vec<_>>(),
        "faults": inventory.faults, "notes": inventory.remarks,
    })
}
