//! Reports a round to people and scripts.

use std::time::Duration;

use indicatif::{HumanBytes, HumanDuration};
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::replica::{Provenance, Report, UpdateMethod};
use packmaster_server::errln;
use packmaster_server::system::wall_us;
use serde_json::json;

use super::{Args, ReplicateOutputFormat};
use crate::tools::print;

/// Prints the result of a round. `provenance` is what a node has sent with its files.
pub(super) fn print_round(
    args: &Args,
    report: &Report,
    provenance: Option<&Provenance>,
    took: Duration,
) {
    let stale = provenance.filter(|provenance| args.allow_stale && !provenance.confirmed);
    let newest = report.newest;
    let time = newest.and_then(|(_, time_us)| exact_rfc3339(time_us));
    if let Some(provenance) = stale {
        let time_us = newest.map_or(0, |(_, time_us)| time_us);
        errln!("packmaster replicate: {}", stale_copy_warning(provenance, time_us));
    }
    if args.output == ReplicateOutputFormat::Json {
        let (way, kept) = match &report.way {
            UpdateMethod::InStep => ("in step", None),
            UpdateMethod::Ahead => ("ahead", None),
            UpdateMethod::Begun => ("begun", None),
            UpdateMethod::Appended => ("appended", None),
            UpdateMethod::Rebased => ("rebased", None),
            UpdateMethod::Replaced { kept } => ("replaced", Some(kept)),
        };
        let line = json!({
            "outcome": if stale.is_some() { "stale" } else { "in step" }, "stale": stale.is_some(),
            "node": provenance.map(|source| &source.node).filter(|node| !node.is_empty()), "way": way, "kept": kept,
            "transactions": report.transactions,
            "changed": !matches!(report.way, UpdateMethod::InStep | UpdateMethod::Ahead) || report.cut.is_some(),
            "moved_bytes": report.moved, "file_bytes": report.len, "unfinished_bytes": report.unfinished,
            "seq": newest.map(|(seq, _)| seq), "time": time, "cut": report.cut, "seconds": took.as_secs_f64(),
        });
        return print(&line.to_string());
    }
    let how = match &report.way {
        UpdateMethod::InStep if stale.is_some() => "unchanged".to_owned(),
        UpdateMethod::InStep => "already in sync".to_owned(),
        UpdateMethod::Ahead => format!("has everything that {} has, and more", args.source),
        UpdateMethod::Begun => "created".to_owned(),
        UpdateMethod::Appended if report.transactions == 1 => "1 transaction appended".to_owned(),
        UpdateMethod::Appended => format!("{} transactions appended", report.transactions),
        UpdateMethod::Rebased => {
            format!("{} was packed, and the replica has followed", args.source)
        }
        UpdateMethod::Replaced { kept } => format!("created again; the old replica is {kept}"),
    };
    let newest = match (newest, time) {
        (Some((seq, _)), Some(time)) => format!(", seq {seq} of {time}"),
        (Some((seq, _)), None) => format!(", seq {seq}"),
        _ => String::new(),
    };
    let saved = report.len.saturating_sub(report.moved);
    let [len, moved, saved] = [report.len, report.moved, saved].map(HumanBytes);
    let dest = args.dest.display();
    let seconds = took.as_secs_f64();
    print(&format!("{dest}: {how}; {len}{newest}; {moved} moved, {saved} saved, {seconds:.2} s"));
    print_round_warnings(args, report);
}

fn print_round_warnings(args: &Args, report: &Report) {
    if report.way == UpdateMethod::Ahead && !args.allow_stale {
        let why = "if the source was rolled back on purpose, copy it again, and keep the current replica under \
            another name";
        errln!("{}", super::advise_rebase(why));
    }
    if report.unfinished > 0 && !args.follow {
        errln!(
            "the last {} bytes of {} are an incomplete transaction and were not copied: a server is writing it, or \
             was interrupted",
            report.unfinished,
            args.source
        );
    }
    if let Some(cut) = &report.cut {
        errln!(
            "the end of the replica differed from its source; the replica's old bytes are kept as {cut}"
        );
    }
}

/// The warning about a stale copy whose last transaction has this time.
fn stale_copy_warning(provenance: &Provenance, time_us: u64) -> String {
    let age = HumanDuration(Duration::from_micros(wall_us().saturating_sub(time_us)));
    let lacks = match exact_rfc3339(time_us) {
        Some(time) => format!("it may lack the commits of the last {age}, since {time}"),
        None => "it may lack all commits".to_owned(),
    };
    format!(
        "the copy is stale: no majority has confirmed what {} holds, so {lacks}, and may end with commits that were \
         never acknowledged",
        printable(&provenance.node)
    )
}
