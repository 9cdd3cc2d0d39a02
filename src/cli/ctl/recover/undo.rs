//! `ctl undo`: takes transactions back with a new one, which stores the earlier versions of their objects.
//!
//! `timeline` reads a node's `files`, `selection` chooses among their commits, `plan` checks those, and `commit` stores
//! the result.

mod btree;
mod commit;
mod files;
mod plan;
mod report;
mod selection;
mod timeline;

use packmaster_core::admin::listings::history::UNDO_NOTE;
use packmaster_proto::admin::NoteHook;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::errln;

use self::plan::Plan;
use self::report::{Report, truncated_list};
use self::selection::Selection;
use self::timeline::Timeline;
use crate::client::durus::DurusClient;
use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::ctl::database::{ClusterIdArg, Database};
use crate::ctl::observe::authors;
use crate::ctl::options::Options;
use crate::tools::error_text;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The objects of the transactions return to their earlier states, in one commit or not at all. Objects that they created \
become garbage, unless later objects refer to them. A range, a time, a client and a class select whole transactions, \
and never an undo. The undo is refused if a transaction that stays has left one of the objects with other bytes, if a \
pack has removed something that they would refer to, or if a BTree could become invalid. Nothing checks whether your \
application's data is still consistent. This needs the role admin.
To find numbers and clients: packmaster ctl history --commits --since 2h
Examples: packmaster ctl undo 1234
          packmaster ctl undo 1234 1240-1300 --dry-run
          packmaster ctl undo --since 10min --client worker.py --dry-run")]
pub struct Args {
    #[command(flatten)]
    selection: Selection,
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
    let Args { ref selection, dry_run, .. } = *args;
    let database = Database::reach(client, options, &args.cluster)?;
    // A session is opened first, so that a missing permission is reported before the file is read.
    drop(client.open_durus_session()?);
    let ask_index = |verb| Some(client.look(verb).ok()?.data);
    let analyse = || {
        let span = selection.span(client);
        let mut timeline =
            Timeline::read(files::open_back_to(client, span.after)?, span, &ask_index)?;
        let authors_of =
            |ids: &[_]| authors::of_commits(client, ids).map_err(|why| anyhow::anyhow!("{why}"));
        let selected = selection.select(&timeline, authors_of)?;
        let plan = Plan::of(&mut timeline, &selected)?;
        anyhow::Ok((timeline, selected, plan))
    };
    let (timeline, selected, plan) = analyse().map_err(|error| refused(error_text(&error)))?;
    let authors = authors::of_commits(client, &report::named_commits(&plan, &timeline))?;
    let report = Report { timeline: &timeline, plan: &plan, selected: &selected, authors };
    let arguments = selection.fixed_arguments(&plan.seqs, &selected, &timeline);
    let command = format!("packmaster ctl undo {arguments} {}", database.naming_options());
    let has_effect = plan.objects.values().any(|object| object.earlier.is_some());
    if !plan.conflicts.is_empty() {
        let others = format!("\nTo take back only the other {}:\n  {command}", plan.seqs.len());
        return Err(refused(report.conflicts() + if has_effect { &others } else { "" }));
    }
    if !has_effect {
        return Err(refused(format!(
            "only new objects were stored by {}, so there is no earlier state",
            report.subject()
        )));
    }
    check_present_and_commit(client, &report, dry_run)?;
    let mut text = format!("{}\n{}", database.heading(), report.text(dry_run));
    text.extend(dry_run.then(|| format!("\nTo do that:\n  {command}")));
    let mut json = report.json();
    (json["dry_run"], json["command"], json["database"]) =
        (dry_run.into(), command.into(), database.to_json());
    Ok(CtlOutput { text, json, exit_code: 0 }.changed(!dry_run))
}

fn check_present_and_commit(
    client: &Client,
    report: &Report<'_>,
    dry_run: bool,
) -> Result<(), Failure> {
    let unanswered =
        |error| refused(format!("nothing was changed, since the node did not answer: {error}"));
    let mut session =
        DurusClient::from_admin_session(client.open_durus_session()?).map_err(unanswered)?;
    let changes = commit::find_concurrent_changes(report.plan, &mut session).map_err(unanswered)?;
    if !changes.is_empty() {
        let changes = truncated_list(changes.into_iter());
        let advice = "If a client keeps changing these objects, stop it: `packmaster ctl top` shows who writes";
        return Err(refused(format!(
            "{} cannot be taken back:{changes}\n{advice}",
            report.subject()
        )));
    }
    // Objects that the session has loaded keep their oids. Before the loads, a pack may have freed an oid for reuse.
    if client
        .status()?
        .generation
        .is_none_or(|now| now.number != report.timeline.newest_file().generation.0)
    {
        let why = "nothing was changed, since a pack has finished meanwhile: repeat the command";
        return Err(refused(why));
    }
    if let Some(warning) = report.later_warning() {
        errln!("{warning}");
    }
    if !dry_run {
        commit::commit_earlier_versions(report.plan, &mut session)?;
        let text = format!("{UNDO_NOTE}{} taken back", report.subject());
        if let Err(why) = client.change(Verb::NoteHook(NoteHook { failed: false, text })) {
            errln!("warning: only `packmaster ctl history --commits` may show this undo: {why}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
