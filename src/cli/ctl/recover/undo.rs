//! `ctl undo`: reverts one transaction with a new one, which stores the earlier versions of its objects.
//!
//! `search` finds those versions in a node's files. The new transaction is that of an ordinary client, which has loaded
//! the objects first. So a commit or a pack in between is a conflict, as for any client.

mod btree;
mod search;

use packmaster_core::admin::exact_rfc3339;
use packmaster_core::types::{Oid, Seq};
use packmaster_server::errln;
use packmaster_server::security::Stream;
use search::{ObjectBeforeAndAfter, UndoAnalysis};
use serde_json::json;

use crate::client::durus::{CommitAnswer, DurusClient, LoadResponse, encode_commit_data};
use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::ctl::database::{ClusterIdArg, Database};
use crate::ctl::options::Options;
use crate::tools::error_text;

/// Lists show at most this many lines, and only count the rest.
const SHOWN: usize = 20;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The objects of the transaction return to their earlier states. Objects that it created become garbage, unless later \
objects refer to them. The undo is refused if one of the objects has been changed since, if a pack has removed \
something that they would refer to, or if a BTree could become invalid. Nothing checks whether your application's \
data is still consistent. This reads the whole data file, and needs the role admin.
To find the number: packmaster ctl history --commits --since 2h
Examples: packmaster ctl undo 1234 --dry-run
          packmaster ctl undo 1234")]
pub struct Args {
    /// The number of the transaction
    seq: u64,
    /// Show what would be taken back, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub(in crate::ctl) cluster: ClusterIdArg,
}

pub(in crate::ctl) fn run(
    client: &Client,
    args: &Args,
    options: &Options,
) -> Result<CtlOutput, Failure> {
    let Args { seq, dry_run, .. } = *args;
    let database = Database::reach(client, options, &args.cluster)?;
    // A session is opened first, so that a missing permission is reported before the file is read.
    drop(client.open_durus_session()?);
    let mut undo =
        search::analyse_undo(client, Seq(seq)).map_err(|error| refused(error_text(&error)))?;
    let unanswered =
        |error| refused(format!("nothing was changed, since the node did not answer: {error}"));
    let mut session =
        DurusClient::from_admin_session(client.open_durus_session()?).map_err(unanswered)?;
    if undo.obstacle_by_oid.is_empty() {
        detect_concurrent_changes(&mut undo, &mut session).map_err(unanswered)?;
    }
    if !undo.obstacle_by_oid.is_empty() {
        let obstacles = format_truncated_list(undo.obstacle_by_oid.into_values());
        return Err(refused(format!("seq {seq} cannot be taken back:{obstacles}")));
    }
    // Objects that the session has loaded keep their oids. Before the loads, a pack may have freed an oid for reuse.
    if client.status()?.generation.is_none_or(|now| now.number != undo.newest_generation) {
        let why = "nothing was changed, since a pack has finished meanwhile: repeat the command";
        return Err(refused(why));
    }
    let later = undo.later_transactions.len();
    if later > 0 {
        let (noun, verb) = if later == 1 { ("transaction", "is") } else { ("transactions", "are") };
        errln!("warning: {later} later {noun} may depend on seq {seq}, and {verb} not taken back");
    }
    if !dry_run {
        commit_earlier_versions(&undo, &mut session)?;
    }
    let time = exact_rfc3339(undo.transaction_time_us);
    let done = if dry_run { "would be" } else { "is" };
    let line = |(oid, object): (&Oid, &ObjectBeforeAndAfter)| {
        let effect =
            if object.record_before.is_some() { "back to its previous state" } else { "was new" };
        format!("oid {oid}, {}: {effect}", object.class())
    };
    let text = format!(
        "{}\nseq {seq} of {} {done} taken back:{}",
        database.heading(),
        time.as_deref().unwrap_or("an unknown time"),
        format_truncated_list(undo.objects.iter().map(line))
    );
    let objects = undo.objects.iter().map(|(oid, object)| {
        json!({"oid": oid.0, "class": object.class(), "was_new": object.record_before.is_none()})
    });
    let json = json!({
        "outcome": "done", "dry_run": dry_run, "seq": seq, "time": time,
        "objects": Vec::from_iter(objects), "later_transactions": later, "database": database.to_json()
    });
    Ok(CtlOutput { text, json, exit_code: 0 })
}

/// Loads the objects, and adds obstacles for changes that happened after the files were read.
fn detect_concurrent_changes(
    undo: &mut UndoAnalysis,
    session: &mut DurusClient<Stream>,
) -> std::io::Result<()> {
    for (oid, object) in &undo.objects {
        let why = match session.load(oid.0)? {
            LoadResponse::Record(record) if record == object.record_after => continue,
            LoadResponse::Missing => "was removed by a pack",
            LoadResponse::Record(_) | LoadResponse::Invalid => "has just been changed",
        };
        undo.obstacle_by_oid.insert(*oid, format!("oid {oid}, {}, {why}", object.class()));
    }
    for (oid, record) in &undo.relied_on {
        if session.load(oid.0)? != LoadResponse::Record(record) {
            let why = "a node of the same BTree, has just been changed: repeat the command";
            undo.obstacle_by_oid.insert(*oid, format!("oid {oid}, {why}"));
        }
    }
    for (oid, from) in &undo.referrer_by_oid {
        if session.load(oid.0)? == LoadResponse::Missing {
            undo.obstacle_by_oid.insert(*oid, search::removed_by_pack_message(*oid, *from));
        }
    }
    Ok(())
}

/// Stores the earlier versions, unless another client has changed an object that the undo depends on.
fn commit_earlier_versions(
    undo: &UndoAnalysis,
    session: &mut DurusClient<Stream>,
) -> Result<(), Failure> {
    let conflict = || {
        refused(
            "nothing was changed: a client or a pack has just changed one of the objects, or is about to remove \
             it. Repeat the command to see which object",
        )
    };
    let changed =
        session.begin_commit().map_err(|error| refused(format!("nothing was changed: {error}")))?;
    let matters = |oid| undo.objects.contains_key(&oid) || undo.relied_on.contains_key(&oid);
    if changed.into_iter().map(Oid).any(matters) {
        return Err(conflict());
    }
    let earlier = undo.objects.iter().map(|(oid, object)| (oid.0, &object.record_before));
    let records = Vec::from_iter(earlier.filter_map(|(oid, record)| Some((oid, record.as_ref()?))));
    let data = encode_commit_data(&records)
        .map_err(|_| refused("the earlier versions are too large for one transaction"))?;
    match session.finish_commit(&data) {
        Ok(CommitAnswer::Yes) => Ok(()),
        Ok(CommitAnswer::Conflict) => Err(conflict()),
        Err(error) => Err(Failure::Unknown(format!(
            "{error}\nIt is unknown whether the transaction was taken back. Repeat the command: if it was, its \
             objects are reported as changed."
        ))),
    }
}

fn format_truncated_list(lines: impl ExactSizeIterator<Item = String>) -> String {
    let more = lines.len().saturating_sub(SHOWN);
    let mut text = String::from_iter(lines.take(SHOWN).map(|line| format!("\n  {line}")));
    text.extend((more > 0).then(|| format!("\n  and {more} more")));
    text
}
