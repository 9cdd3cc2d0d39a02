//! `ctl salvage`: recovers a cluster whose file is damaged at the same place on every node that has it.
//!
//! Every node examines its own file. The master is chosen, or else the most advanced node. When the administrator has
//! accepted the loss, the other nodes leave the old cluster first, so that it acknowledges nothing any more. Only then
//! does the chosen node get the decision, and create the new cluster with all that it has by then (`datadir::salvage`).
//! Until then it keeps its damaged file, and the command can be repeated.

mod members;

use std::path::Path;

use members::{MembersByReachability, ReachableMember};
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::datadir::rescue;
use packmaster_core::datadir::survivors::{
    SKIPPED_MEMBER_IDS, SKIPPED_OIDS, first_epoch_after_rescue,
};
use packmaster_core::next_step::{self, ctl};
use packmaster_core::types::Epoch;
use packmaster_proto::admin::SalvageDecision;
use packmaster_proto::control::Rescue;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::errln;
use packmaster_server::node::datadir::salvage::SalvageReport;
use packmaster_server::node::datadir::{identity, salvage};
use packmaster_server::salvage::{Damage, Report};
use serde_json::json;

use crate::client::{Client, Failure, StatusRequestError, refused};
use crate::ctl::CtlOutput;
use crate::tools::own_command_replacing;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It lists the objects that are or may be affected, with their classes, who refers to them, and their last undamaged \
versions. When you accept the loss with --accept-loss, all nodes restart with a new file that has everything else, and \
keep the damaged file in orphans/. Clients have to connect again. If nothing is lost and all members answer, the \
salvage runs at once, without --accept-loss.
If a backup has the damaged bytes, `packmaster shelf repair` loses nothing.
Examples: packmaster ctl salvage
          packmaster ctl salvage --accept-loss 2-or-more
          packmaster ctl salvage /var/lib/packmaster")]
pub struct Args {
    /// Only for a node that does not start: its data directory on this host
    pub(in crate::ctl) dir: Option<String>,
    /// The loss that you accept, as the list prints it
    #[arg(long, value_name = "LOSS")]
    accept_loss: Option<String>,
    /// Only list the affected objects, even if nothing is lost
    #[arg(long, conflicts_with = "accept_loss")]
    dry_run: bool,
}

/// What an administrator is shown before anything is changed.
struct SalvageLossPreview {
    text: String,
    json: serde_json::Value,
    /// The value that `--accept-loss` must have.
    figure: String,
    /// Nothing can be lost, so `--accept-loss` is not needed.
    is_lossless: bool,
}

pub(in crate::ctl) fn run(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    match &args.dir {
        Some(dir) => salvage_stopped_node(client, dir, args),
        None => salvage_running_cluster(client, args),
    }
}

fn salvage_running_cluster(client: &Client, args: &Args) -> Result<CtlOutput, Failure> {
    let mut members = MembersByReachability::discover_members(client)?;
    crate::ctl::database::print_heading(client)?;
    members.examine_all_files()?;
    let chosen = members.choose_salvage_source()?.clone();
    let mut listing = SalvageLossPreview::from_report(&chosen.name, chosen.damage_report());
    listing.json["missing"] = json!(members.unreachable_names());
    if chosen.damage_report().damage.is_empty() && !chosen.damage_report().is_aside {
        return Ok(listing
            .not_needed_output("No salvage is needed: the other nodes can get all data from it."));
    }
    if !chosen.damage_report().damage.is_empty() && members.can_others_repair(&chosen) {
        return Ok(listing.not_needed_output(
            "Other nodes have these bytes undamaged, so nothing has to be discarded: the nodes repair each other.",
        ));
    }
    for (name, why) in &members.unreachable {
        listing.text += &format!(
            "\n{name} does not answer ({why}). If it may have these bytes undamaged, start it instead."
        );
        listing.is_lossless = false;
    }
    if !members.are_all_known() {
        listing.text += "\nNo node that answers has a Raft log, so the cluster may have more members. If one of them \
            may have these bytes undamaged, start it instead.";
        listing.is_lossless = false;
    }
    if let Some(why) = members.too_few_members_message() {
        return Err(Failure::Refused(format!("{}\n{why}", listing.text)));
    }
    if let Some(answer) = listing.output_unless_loss_accepted(args)? {
        return Ok(answer);
    }
    let findings = members.reachable.iter().filter_map(|member| member.report.as_ref());
    let source = (chosen.id, chosen.name.as_str());
    let decision = build_salvage_decision(client, source, &listing.figure, findings.collect())?;
    errln!("{}\nThe nodes restart, and {} salvages its file.", listing.text, chosen.name);
    members.send_decision_and_wait(&chosen, &decision)?;
    let mut text = format!(
        "The cluster works again, with the salvaged file of {}; accepted loss: {}. The nodes keep their damaged files \
         in orphans/.",
        chosen.name, listing.figure
    );
    for name in members.unreachable_names().into_iter().map(quoted) {
        text +=
            &format!("\n{}", ctl(format!("member replace {name}"), "When this node runs again"));
    }
    Ok(listing.success_output(text))
}

/// For a single node whose file is from before a pack. Its cluster cannot go back to that generation, so the node
/// restarts as a new cluster, with the objects of that file.
pub(super) fn continue_with_intact_file(client: &Client) -> Result<CtlOutput, Failure> {
    let mut members = MembersByReachability::discover_members(client)?;
    members.examine_all_files()?;
    let node = members.choose_salvage_source()?.clone();
    let (name, report) = (node.name.as_str(), node.damage_report());
    if !report.damage.is_empty() {
        return Err(refused(ctl(
            "salvage",
            "the data file is also damaged. This shows what is left",
        )));
    }
    let figure = SalvageLossPreview::from_report(name, report).figure;
    let mut decision =
        build_salvage_decision(client, (node.id, name), &figure, Vec::from_iter(&node.report))?;
    decision.rescue.get_or_insert_default().why = format!(
        "{name} continues with a file from before a pack; the loss of later commits is accepted"
    );
    members.send_decision_and_wait(&node, &decision)?;
    Ok(CtlOutput::from_message(format!(
        "the loss is accepted: {name} has restarted, and takes commits again. Its former files are in orphans/"
    ))
    .changed(true))
}

fn salvage_stopped_node(client: &Client, dir: &str, args: &Args) -> Result<CtlOutput, Failure> {
    let disk = PosixDisk::read_only(dir);
    let is_dir = Path::new(dir).is_dir();
    let known =
        if is_dir { identity::read_cluster_and_node(&disk).map_err(refused)? } else { None };
    let Some((_, node)) = known else {
        return Err(Failure::Refused(format!(
            "{dir} is not the data directory of a node. For a file, run: packmaster shelf salvage {}",
            quoted(dir)
        )));
    };
    // A lock that is created here would belong to the wrong user.
    let lock = Path::new(dir).join("lock").exists().then(|| PosixDisk::new(dir).lock());
    let _lock = lock.transpose().map_err(|error| {
        refused(format!(
            "{error}. While the node runs, leave the directory out: packmaster ctl salvage"
        ))
    })?;
    let state = rescue::last_state(&disk, "").map_err(refused)?.map(|(state, ..)| state);
    let (own, others): (Vec<_>, Vec<_>) =
        state.iter().flat_map(|state| state.members()).partition(|member| member.id == node);
    let name = own.first().map_or(dir, |own| own.name.as_str());
    for other in &others {
        if !matches!(client.status_of_node(&other.peer), Err(StatusRequestError::Absent(_))) {
            return Err(Failure::Refused(format!(
                "{} is running, and may have more data than {name}. Start {name}, and run: packmaster ctl salvage \
                 --node {}",
                other.name,
                quoted(&other.peer)
            )));
        }
    }
    errln!("Database: {}", Path::new(dir).canonicalize().map_err(refused)?.display());
    let finding = salvage::examine_damage(&disk, usize::MAX).map_err(refused)?;
    let mut listing = SalvageLossPreview::from_report(name, &finding.damage_report);
    if finding.damage_report.damage.is_empty() {
        return Ok(listing.not_needed_output("No salvage is needed: start the node."));
    }
    if !others.is_empty() {
        listing.text += "\nThe other members were not compared, and commits that only they have would be lost as well. \
            If they can be started, start all nodes, and run this command without the directory.";
        listing.is_lossless = false;
    }
    if let Some(answer) = listing.output_unless_loss_accepted(args)? {
        return Ok(answer);
    }
    let decision = build_salvage_decision(client, (node.0, name), &listing.figure, vec![&finding])?;
    salvage::store_decision(&PosixDisk::new(dir), &decision).map_err(refused)?;
    let mut text = format!(
        "{}\nStart {name}: it salvages its file, and keeps the damaged one in orphans/.",
        listing.text
    );
    for name in others.iter().map(|other| quoted(&other.name)) {
        text += &format!("\n{}", ctl(format!("member replace {name}"), "When both nodes run"));
    }
    Ok(listing.success_output(text))
}

fn build_salvage_decision(
    client: &Client,
    (chosen, name): (u64, &str),
    figure: &str,
    findings: Vec<&SalvageReport>,
) -> Result<SalvageDecision, Failure> {
    let greatest =
        |of: fn(&SalvageReport) -> u64| findings.iter().copied().map(of).max().unwrap_or(0);
    let rescue = Rescue {
        id: identity::new_uuid().map_err(refused)?.to_vec().into(),
        epoch: first_epoch_after_rescue(Epoch(greatest(|finding| finding.highest_epoch))).0,
        oid_limit: greatest(|finding| finding.oid_limit) + SKIPPED_OIDS,
        last_node: greatest(|finding| finding.highest_node_id) + SKIPPED_MEMBER_IDS,
        why: format!("the damaged file of {name} is salvaged; accepted loss of objects: {figure}"),
        asked_by: client.asked_by().to_owned(),
        ..Rescue::default()
    };
    Ok(SalvageDecision { rescue: Some(rescue), chosen, accept_loss: figure.to_owned() })
}

impl MembersByReachability {
    /// Chooses the master, which has every acknowledged commit; or else the most advanced node that loses least.
    fn choose_salvage_source(&self) -> Result<&ReachableMember, Failure> {
        // After an interrupted salvage, a master that the others have left still reports itself as master.
        let mut members = self.reachable_data_members();
        let is_resumed =
            members.any(|member| member.damage_report().is_aside && !member.knows_cluster());
        let rank = |member: &&ReachableMember| {
            let report = member.damage_report();
            let lost =
                (report.affected_count, report.maybe_affected_count, !report.damage.is_empty());
            let end = (report.epoch, report.seq);
            (member.is_master && !is_resumed, end, member.knows_cluster(), std::cmp::Reverse(lost))
        };
        let nobody = || refused("no node with data answers: start one, or give its data directory");
        self.reachable_data_members().max_by_key(rank).ok_or_else(nobody)
    }

    /// Whether each damaged place of `chosen` is undamaged in the file of another node.
    fn can_others_repair(&self, chosen: &ReachableMember) -> bool {
        let ours = chosen.damage_report();
        let has = |theirs: &Report, place: &Damage| {
            let overlaps = |other: &Damage| other.from < place.to && place.from < other.to;
            !theirs.is_aside
                && theirs.generation == ours.generation
                && theirs.file_bytes >= place.to
                && !theirs.damage.iter().any(overlaps)
        };
        let is_intact_elsewhere =
            |place| self.reachable_data_members().any(|other| has(other.damage_report(), place));
        ours.damage.iter().all(is_intact_elsewhere)
    }
}

impl SalvageLossPreview {
    fn from_report(name: &str, report: &Report) -> SalvageLossPreview {
        let mut json = serde_json::to_value(report).expect("plain data");
        json["node"] = json!(name);
        SalvageLossPreview {
            text: report.to_text(&format!("The file of {name}")),
            json,
            figure: report.loss_to_confirm.clone(),
            is_lossless: !report.has_loss(),
        }
    }

    /// The answer to give unless the loss is accepted. `None` if the salvage may continue.
    fn output_unless_loss_accepted(&self, args: &Args) -> Result<Option<CtlOutput>, Failure> {
        let command =
            own_command_replacing(&["--accept-loss"], &format!("--accept-loss {}", self.figure));
        let command = command.replace(" --dry-run", "");
        let step = next_step::run(&command, "A salvage restarts all nodes. To accept that");
        match &args.accept_loss {
            Some(typed) if *typed == self.figure => Ok(None),
            Some(_) => Err(refused(format!("{}\n{step}", self.text))),
            None if self.is_lossless && !args.dry_run => Ok(None),
            None => {
                let text = format!("{}\nNothing is changed yet. {step}", self.text);
                Ok(Some(self.output_with_outcome("listed", text, Some(command))))
            }
        }
    }

    fn not_needed_output(&self, why: &str) -> CtlOutput {
        self.output_with_outcome("needless", format!("{}\n{why}", self.text), None)
    }

    fn success_output(&self, text: String) -> CtlOutput {
        self.output_with_outcome("done", text, None)
    }

    fn output_with_outcome(&self, outcome: &str, text: String, next: Option<String>) -> CtlOutput {
        let mut json = self.json.clone();
        json["outcome"] = json!(outcome);
        json["message"] = json!(text);
        json["next"] = json!(next);
        CtlOutput { text, json, exit_code: 0 }.changed(outcome == "done")
    }
}
