//! `ctl support`: collects everything for a bug report into one archive.

use std::fs::File;
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::config::OutputFormat;
use packmaster_server::disk::durable;
use packmaster_server::errln;
use packmaster_server::system::wall_us;

use super::record;
use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::tools::replay;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
For every node that answers, the file contains its status, history, settings, configuration, metrics, the end of its \
log, and the trace of its
flight recording. It has names and addresses, but no keys, no URLs or commands of hooks, and no data of objects.
Examples: packmaster ctl support report.tar
          packmaster ctl support - >report.tar")]
pub struct Args {
    /// The file to create, or - for standard output
    #[arg(conflicts_with = "to")]
    file: Option<PathBuf>,
    /// The same as FILE
    #[arg(long, value_name = "FILE", default_value = "packmaster-support.tar")]
    to: PathBuf,
    /// Add the flight recordings themselves, which contain recently used objects and the nodes' --set arguments. A
    /// developer needs them to replay a fault
    #[arg(long)]
    with_data: bool,
}

type Part = (&'static str, Result<Vec<u8>, Failure>);

pub(in crate::ctl) fn run(
    client: &Client,
    args: &Args,
    output: OutputFormat,
) -> Result<CtlOutput, Failure> {
    let status = client.status()?;
    let to = args.file.as_ref().unwrap_or(&args.to);
    let is_standard_output = to == Path::new("-");
    let file =
        if is_standard_output { standard_output()? } else { record::create_private_file(to)? };
    let name = if is_standard_output {
        "the bundle to standard output".into()
    } else {
        to.to_string_lossy()
    };
    let failed = |error| refused(format!("cannot write {name}: {error}"));
    let mut archive = tar::Builder::new(file);
    let mut add = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(wall_us() / 1_000_000);
        let path = format!("packmaster-support/{name}");
        archive.append_data(&mut header, path, content).map_err(failed)
    };
    // The nodes are asked in parallel, so that their recordings cover the same time.
    let parts: Vec<Vec<Part>> = std::thread::scope(|scope| {
        let clients =
            status.nodes.iter().map(|node| record::client_for_member(client, &status, node));
        let asking: Vec<_> = clients
            .map(|node| scope.spawn(move || collect_node_files(&node, args.with_data)))
            .collect();
        asking.into_iter().map(|thread| thread.join().expect("asking does not panic")).collect()
    });
    let mut missing = Vec::new();
    for (node, parts) in status.nodes.iter().zip(parts) {
        for (name, content) in parts {
            match content {
                Ok(content) => add(&format!("{}/{name}", node.name), &content)?,
                Err(_) if !node.answering => {
                    missing.push(format!("Missing: {name} of {}: it does not answer", node.name))
                }
                Err(why) => missing.push(format!("Missing: {name} of {}: {why}", node.name)),
            }
        }
    }
    add("summary.txt", format!("{}\n{}\n", status.summary, missing.join("\n")).as_bytes())?;
    archive.finish().map_err(failed)?;
    if !is_standard_output {
        durable::sync_tree(to).map_err(failed)?;
    }
    let data = if args.with_data { "data" } else { "no data" };
    let mut text = format!("Saved {name}. It contains {data} of objects.");
    text += format!("\n{}", missing.join("\n")).trim_end();
    let file = to.to_string_lossy();
    let json =
        serde_json::json!({"outcome": "done", "changed": true, "file": file, "missing": missing});
    match output {
        _ if !is_standard_output => return Ok(CtlOutput { text, json, exit_code: 0 }),
        OutputFormat::Table => errln!("{text}"),
        OutputFormat::Json => errln!("{json:#}"),
    }
    Ok(CtlOutput::empty())
}

fn standard_output() -> Result<File, Failure> {
    if io::stdout().is_terminal() {
        return Err(refused(
            "standard output is a terminal: add >FILE, and run kubectl or docker without -t",
        ));
    }
    io::stdout().as_fd().try_clone_to_owned().map(File::from).map_err(refused)
}

fn collect_node_files(node: &Client, with_data: bool) -> Vec<Part> {
    let json = |verb| Ok(format!("{:#}\n", node.raw(verb)?).into_bytes());
    let data = |verb| Ok(node.look(verb)?.data.to_vec());
    let status = redacted_status_json(node);
    if status.is_err() {
        return vec![("everything", status)];
    }
    let recording = record::fetch_recording(node);
    let mut parts = vec![
        ("status.json", status),
        ("history.json", json(Verb::History(admin::History::default()))),
        ("settings.json", json(Verb::ConfigShow(admin::ConfigShow {}))),
        ("configuration.toml", data(Verb::NodeConfig(admin::NodeConfig {}))),
        ("metrics.txt", node.metrics_text().map(String::into_bytes)),
        ("log.txt", redacted_log(node)),
    ];
    if let Ok(recording) = &recording {
        let mut trace = Vec::new();
        let replayed = replay::replay_and_write_trace(recording.clone(), false, &mut trace);
        parts.push(("trace.txt", replayed.map(|_| trace).map_err(refused)));
    }
    if with_data || recording.is_err() {
        parts.push(("recording.rec", recording));
    }
    parts
}

/// The node's status as JSON. Suggested commands may contain secret `--set` arguments, so they are cut at `--set`.
fn redacted_status_json(node: &Client) -> Result<Vec<u8>, Failure> {
    let mut status = node.raw(Verb::Status(admin::Status::default()))?;
    // `next` has the same advice.
    status["steps"].take();
    let next = status.get_mut("next").and_then(|next| next.as_array_mut());
    next.into_iter().flatten().for_each(redact_set_arguments);
    let problems = status.get_mut("problems").and_then(|problems| problems.as_array_mut());
    let advice = problems.into_iter().flatten().filter_map(|problem| problem.get_mut("advice"));
    advice.for_each(redact_set_arguments);
    Ok(format!("{status:#}\n").into_bytes())
}

fn redact_set_arguments(line: &mut serde_json::Value) {
    if let Some((before, _)) = line.as_str().and_then(|text| text.split_once(" --set ")) {
        *line = format!("{before} --set (left out)").into();
    }
}

/// The node's log without the output of hooks, which may repeat their arguments.
fn redacted_log(node: &Client) -> Result<Vec<u8>, Failure> {
    let mut lines = node.log_tail(u32::MAX)?;
    lines.iter_mut().for_each(|line| _ = line.fields.remove("output"));
    Ok(lines.iter().flat_map(|line| format!("{line}\n").into_bytes()).collect())
}
