//! `packmaster leave`: ends the cluster, and writes its data into a file for stock Durus.
//!
//! The other members are removed first. Then this node is the only voter, so it has every acknowledged commit, and no
//! other node can continue without it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use indicatif::HumanBytes;
use packmaster_core::admin::model::NodeStatus;
use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::storage::lost_end;
use packmaster_core::storage::task::CURRENT;
use packmaster_core::types::Chain;
use packmaster_proto::admin::RemoveMember;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::disk::durable;
use packmaster_server::disk::last::LastTransaction;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::database_mark::DatabaseMark;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End, Standing};
use packmaster_server::enrolment::markers::MarkerKind;
use packmaster_server::enrolment::records::Records;
use packmaster_server::enrolment::stock_file::StockFile;
use packmaster_server::enrolment::{copy, mount_mark, original};
use packmaster_server::node::datadir::last_commit::lacks_last_commit_of;
use packmaster_server::report::ReportOption;
use packmaster_server::system::user_name;
use packmaster_server::{errln, outln};
use tempfile::TempPath;

use super::leftovers::Leftovers;
use super::{
    create_and_lock_directory, quoted_path, refuse_unusable_directory, run_and_report, stock_server,
};
use crate::client::host::{self, Purpose, RunningNode};
use crate::client::process;
use crate::client::units::SystemdUnit;
use crate::tools::new_file::{Reservation, work_file_name};
use crate::tools::shelf::past::{self, PointInTime};
use crate::tools::shelf::{export, verify};
use crate::tools::{open_read_only, own_command_replacing, split_dir_and_name};

const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MEMBER_REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The node stops, and does not start again by mistake. Its directory stays. The file has every acknowledged commit, and \
is packed.
Example: packmaster leave site-stock.durus")]
pub struct Args {
    /// The new file; it may be the dead link that `serve` has left [default: CLUSTER-stock.durus, next to the
    /// directory of the node]
    file: Option<PathBuf>,
    /// The directory of the node [default: the node of the current directory, or else the only one of this host]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Remove all other members; they stop
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    report: ReportOption,
}

pub fn run(args: &Args) -> ExitCode {
    run_and_report("leave", args.report, true, || {
        let home = host::find_directory(args.data.as_deref(), Purpose::Node)?;
        let cluster = home.identity()?.cluster;
        let usual = || home.path().with_file_name(format!("{cluster}-stock.durus"));
        let file = args.file.clone().unwrap_or_else(usual);
        let has_left = matches!(DirectoryKind::of(&home), DirectoryKind::Ended(End::Left));
        if has_left
            && file.is_file()
            && home.metadata()?.stock_file.is_some_and(|written| written.is_at(&file))
        {
            outln!("{} has left already. {} is not written again.", home.title(), file.display());
            return Ok(false);
        }
        dissolve_cluster_and_export(home, file, args).map(|()| true)
    })
}

fn dissolve_cluster_and_export(home: EnrolmentDirectory, file: PathBuf, args: &Args) -> Result<()> {
    refuse_unless_database(&home)?;
    let lost = lost_end::read(&PosixDisk::read_only(home.path()))?.unwrap_or_default();
    let is_complete =
        lost.evidence.is_empty() && !lacks_last_commit_of(home.path(), &home.real_path());
    ensure!(
        is_complete,
        "this node is missing commits that it once had: start it, and see `packmaster status`"
    );
    let raw = home.read_node()?;
    let imported = home.metadata()?.original;
    let is_old_path =
        imported.as_ref().is_some_and(|it| original::resolve(&it.path) == original::resolve(&file));
    let file = if is_old_path { original::resolve(&file) } else { file };
    let is_own_link = is_old_path
        && original::is_dead_link(&file)
        && !DatabaseMark::of_served(&home).is_some_and(|mark| mark.has_file_of_other_database());
    let _reservation =
        if is_own_link { Reservation::of(&file)? } else { Reservation::of_new_file(&file)? };
    let mut leftovers = Leftovers::load_saved(&home);
    let mut trial = None;
    if let Some(node) = host::running_in(&home) {
        check_may_remove_members(&node, args.yes)?;
        trial = Some(run_trial_export(&home, &file)?);
        leftovers.update_from_node_status(&node);
        leftovers.save(&home)?;
        remove_other_members(&node)?;
        process::stop_process_using(&home)?;
    }
    let _lock = create_and_lock_directory(&home)?;
    let state = known_state(&PosixDisk::read_only(home.path()))?;
    let members = Vec::from_iter(state.iter().flat_map(|state| state.members()));
    ensure!(
        matches!(members[..], [only] if only.answers_to(&raw.node)),
        "{} is not known to be the only member, so others may have newer commits. Start the node and repeat this \
         command, or run `packmaster leave` on another host",
        raw.node
    );
    let Export { file: new, described, .. } = match trial.filter(|trial| trial.is_current(&home)) {
        Some(trial) => trial,
        None => export_beside(&home, &file)?,
    };
    // The stock server will run as the user who ran it before, or else as the node's user.
    let imported = imported.and_then(|original| original.metadata());
    let has_stock_owner = imported.is_some();
    imported
        .iter()
        .try_for_each(|original| std::fs::set_permissions(&new, original.permissions()))?;
    let owner = imported.map_or_else(|| home.path().metadata(), Ok)?;
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&new, Some(owner.uid()), Some(owner.gid()))?;
    }
    durable::sync_tree(&new)?;
    let rename = if original::is_dead_link(&file) { durable::rename } else { durable::rename_new };
    rename(&new, &file).with_context(|| {
        format!("cannot create {}: repeat this command with another file", file.display())
    })?;
    // This only lets a repeated command succeed, so a full disk must not end the command here.
    let _ = home.change_note(|note| note.stock_file = StockFile::of(&file).ok());
    durable::rename(&home.configuration(), &home.left())?;
    // The marker of an import stays as long as it guards a stale file.
    if let Some(mark) = DatabaseMark::of_served(&home) {
        mark.remove(|marker| marker.kind == MarkerKind::Created);
    }
    mount_mark::remove_marker(home.path());
    outln!(
        "The node has stopped. {} has {described}, and is verified. To serve it:\n  {}",
        file.display(),
        stock_server::command_with_notes(&file, &raw)
    );
    if leftovers.has_proxies() {
        outln!(
            "A proxy cannot reach a stock server, so give your applications that server's address. If they run on\n\
             other hosts, the server needs --host with this host's address, and a firewall: it admits every client."
        );
    }
    if !has_stock_owner {
        outln!(
            "The file belongs to the user {}. If the stock server runs as another user: sudo chown USER {}",
            user_name(file.metadata()?.uid()),
            quoted_path(&file)
        );
    }
    print_cleanup_commands(&home, leftovers);
    Leftovers::delete_saved_file(&home);
    Ok(())
}

/// Refuses a directory that may lack commits.
fn refuse_unless_database(home: &EnrolmentDirectory) -> Result<()> {
    match DirectoryKind::of(home) {
        DirectoryKind::Ended(end @ (End::Removed | End::Replaced(_))) => bail!(
            "{}\nTo end the cluster, run `packmaster leave` on the host of a remaining member",
            end.notice(home)
        ),
        DirectoryKind::Enrolled(Standing::Displaced)
            if let Some(former) = Records::read(home).former_place =>
        {
            bail!(copy::displaced_notice(home, &former))
        }
        DirectoryKind::Enrolled(_)
        | DirectoryKind::Ended(End::Left)
        | DirectoryKind::CannotTell(_)
        | DirectoryKind::Unmounted(_)
        | DirectoryKind::Vacant
        | DirectoryKind::ByHand
        | DirectoryKind::CertificateOnly => refuse_unusable_directory(home),
    }
}

fn print_cleanup_commands(home: &EnrolmentDirectory, leftovers: Leftovers) {
    let mut leftovers = leftovers.into_cleanup_commands();
    if let Some(unit) = SystemdUnit::find_for_directory(home) {
        let command = unit.service_command_line(&format!("--remove {}", quoted_path(home.path())));
        leftovers.insert(0, format!("{command}  # on this host, where it no longer starts"));
    }
    if !leftovers.is_empty() {
        outln!(
            "\nData directories stay until you delete them. To delete the services:\n  {}",
            leftovers.join("\n  ")
        );
    }
}

fn other_members(node: &RunningNode) -> Vec<&NodeStatus> {
    node.status.nodes.iter().filter(|other| other.name != node.status.answered_by).collect()
}

/// A verified export beside the wanted file. It is deleted unless it gets that name.
struct Export {
    file: TempPath,
    /// For people.
    described: String,
    /// Of the newest transaction in it.
    chain: Option<Chain>,
}

impl Export {
    /// Whether the node's file still ends with the same transaction.
    fn is_current(&self, home: &EnrolmentDirectory) -> bool {
        let last = || {
            let file = open_read_only(&home.path().join(CURRENT)).ok()?;
            LastTransaction::read(file.len().ok()?, |at, buf| file.read_at(at, buf)).ok()?
        };
        last().is_some_and(|last| Some(last.chain) == self.chain)
    }
}

/// Writes the file while the cluster still runs, so that whatever can fail does so now.
fn run_trial_export(home: &EnrolmentDirectory, file: &Path) -> Result<Export> {
    export_beside(home, file).with_context(|| {
        let file = file.display();
        format!("the cluster continues to run, since its data cannot be exported to {file}")
    })
}

/// Also verifies the chain of the node's file.
fn export_beside(home: &EnrolmentDirectory, file: &Path) -> Result<Export> {
    let (directory, name) = split_dir_and_name(file)?;
    let name = &work_file_name(name, "trial");
    let file = TempPath::try_from_path(directory.join(name))?;
    // An interrupted command may have left that file behind.
    let _ = std::fs::remove_file(&file);
    let objects = past::locate_objects_as_of(&home.path().join(CURRENT), &PointInTime::default())?;
    let (state, chain) = (past::describe(&objects), objects.reached().chain());
    let disk = PosixDisk::new(directory).for_copies().writing_behind();
    let length = if objects.oids().next().is_some() {
        export::write(objects, &disk, name)?.base_len
    } else {
        export::write_empty(&disk, name)?
    };
    verify::verify_named_file(&PosixDisk::read_only(directory), name)?;
    let described = format!("all commits up to {state} ({})", HumanBytes(length));
    Ok(Export { file, described, chain })
}

fn check_may_remove_members(node: &RunningNode, is_confirmed: bool) -> Result<()> {
    let me = &node.status.answered_by;
    let status = &node.status;
    let others = other_members(node);
    if others.is_empty() {
        return Ok(());
    }
    ensure!(
        status.own_node().is_some_and(|own| own.is_data_voter() && own.in_step),
        "{me} is not a voter that is in sync: run `packmaster leave` on another host"
    );
    let names = Vec::from_iter(others.iter().map(|other| other.name.as_str())).join(", ");
    ensure!(
        is_confirmed,
        "this shuts down the whole cluster {}, and removes {names}. To do that: {}",
        status.cluster,
        own_command_replacing(
            &["--data"],
            &format!("--data {} --yes", quoted_path(node.directory.path()))
        )
    );
    Ok(())
}

fn remove_other_members(node: &RunningNode) -> Result<()> {
    let mut others = other_members(node);
    // A majority must remain at each step.
    others.sort_by_key(|other| (other.answering, !other.is(NodeRole::Witness), other.in_step));
    for other in others {
        let began = Instant::now();
        let mut why = String::new();
        while let Some(row) = node.client.status()?.node(&other.name) {
            if !row.is(NodeRole::Leaving) {
                let remove = RemoveMember {
                    node: other.name.clone(),
                    dry_run: false,
                    force: true,
                    reason: "packmaster leave".to_owned(),
                };
                let refusal = node.client.change(Verb::RemoveMember(remove)).err();
                why = refusal.map_or_default(|why| format!(" ({why})"));
            }
            if began.elapsed() > MEMBER_REMOVAL_TIMEOUT {
                bail!(
                    "{} is still a member{why}: see `packmaster status`, and repeat this command",
                    other.name
                );
            }
            std::thread::sleep(STATUS_POLL_INTERVAL);
        }
        errln!("{} is removed", other.name);
    }
    Ok(())
}
