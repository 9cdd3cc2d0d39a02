//! `replicate` without `--follow`: one round, and one update of the archive.

use std::time::Duration;

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::next_step;
use packmaster_core::replica::{
    Replica, ReplicaError, Report, SharedSource, SourceError, UpdateMethod, file_at, locked,
};
use packmaster_core::shelf::Moment;
use packmaster_server::disk::durable;
use packmaster_server::errln;
use packmaster_server::system::lock;

use super::archiving::Archiver;
use super::report::print_round;
use super::{
    Args, Failure, connect_to_source, open_archive_reader, source_archive_location,
    source_cluster_addresses,
};
use crate::tools::archive::{self, RestoreError, UpToDateAt, VerifiedState};
use crate::tools::from_archive::advise_other_state;
use crate::tools::own_command_replacing;
use crate::tools::source_file::check_commit_times_trusted;

/// Number of nodes that are tried, if each is lost in the middle of the copy.
const SOURCE_NODE_ATTEMPTS_MAX: usize = 3;

pub(super) fn replicate_once(
    args: &Args,
    mut replica: Replica,
    archiver: Option<Archiver>,
) -> Result<(), Failure> {
    let current = UpToDateAt::now();
    let copied = match source_archive_location(args) {
        Some(place) => restore_from_archive(args, place, &mut replica),
        None => copy_from_source(args, &mut replica),
    };
    if let Some(remark) = replica.take_remark() {
        errln!("packmaster replicate: {remark}");
    }
    let (source, report) = match copied {
        Ok(copied) => copied,
        Err(failure) => {
            if failure.is_caused_by_source()
                && let Some(archiver) = archiver
            {
                archive_after_source_loss(&mut replica, archiver);
            }
            return Err(failure);
        }
    };
    replica.keep_note().map_err(ReplicaError::from)?;
    let is_confirmed = locked(&source).provenance().is_some_and(|node| node.confirmed);
    // A replica may be ahead of a plain file that merely lags. It is an error if a majority has confirmed the source,
    // which then cannot lag, or if there is an archive, which must not continue from a lagging source.
    if report.way == UpdateMethod::Ahead && (is_confirmed || archiver.is_some()) {
        let source = &args.source;
        let why =
            format!("{source} is older than the replica: it lacks the replica's last transactions");
        return Err(ReplicaError::Diverged(why).into());
    }
    let obsolete =
        locked(&source).obsolete_notice().filter(|_| args.at.requested_moment().is_none());
    if let Some(notice) = obsolete {
        archiver.into_iter().for_each(|archiver| archive_after_source_loss(&mut replica, archiver));
        return Err(ReplicaError::Refused(notice).into());
    }
    // A round syncs only what it adds, and the replica may be a fresh copy of `cp`.
    durable::sync_tree(&args.dest).map_err(|why| ReplicaError::Refused(why.to_string()))?;
    print_round(args, &report, locked(&source).provenance().as_ref(), current.instant.elapsed());
    archiver.map_or(Ok(()), |archiver| update_archive(&source, &mut replica, archiver, current))
}

fn copy_from_source(args: &Args, replica: &mut Replica) -> Result<(SharedSource, Report), Failure> {
    let source = connect_to_source(args).map_err(ReplicaError::from)?;
    // Errors of the source are ignored here, since the round below reports them.
    if let Some(moment @ Moment::Time(_)) = args.at.requested_moment() {
        let offers = locked(&source).files().unwrap_or_default();
        if let Ok(offer) = file_at(&source, &offers, moment) {
            check_commit_times_trusted(&source, offer, moment)
                .map_err(|why| ReplicaError::Refused(why.to_string()))?;
        }
    }
    refuse_to_rebase_onto_obsolete(args, &source)?;
    let needs_majority = source_cluster_addresses(args).is_some() && !args.allow_stale;
    let mut attempts = 1;
    let mut first_loss = None;
    loop {
        let round = replica.round(&source);
        let has_listed = locked(&source).provenance().is_some();
        let may_retry = has_listed && attempts < SOURCE_NODE_ATTEMPTS_MAX;
        match round {
            // The usual advice would put the old file in place of a replica that has followed the live one.
            Err(ReplicaError::Diverged(_))
                if let Some(notice) = locked(&source).obsolete_notice() =>
            {
                return Err(ReplicaError::Refused(notice).into());
            }
            Err(ReplicaError::Source(SourceError::Lost(why))) if may_retry => {
                first_loss.get_or_insert(why);
                attempts += 1;
            }
            // If a node still lists its files, the cause is not the lack of a majority.
            Err(ReplicaError::Source(SourceError::Lost(why)))
                if needs_majority && !(has_listed && locked(&source).files().is_ok()) =>
            {
                return Err(report_no_majority(args, &why));
            }
            round => {
                if let Some(why) = first_loss {
                    let why = next_step::printable(&why);
                    errln!("packmaster replicate: the copy was interrupted ({why})");
                }
                return Ok((source, round?));
            }
        }
    }
}

pub(super) fn refuse_to_rebase_onto_obsolete(
    args: &Args,
    source: &SharedSource,
) -> Result<(), ReplicaError> {
    let is_file =
        source_cluster_addresses(args).is_none() && source_archive_location(args).is_none();
    if args.rebase && is_file && args.dest.exists() && locked(source).files().is_ok() {
        return locked(source)
            .obsolete_notice()
            .map_or(Ok(()), |why| Err(ReplicaError::Refused(why)));
    }
    Ok(())
}

fn report_no_majority(args: &Args, causes: &str) -> Failure {
    let unarchived = if args.archive.is_some() { " and is therefore not archived" } else { "" };
    let why = format!("no node provides a current copy ({causes})");
    errln!("packmaster replicate: {why}");
    let advice = format!(
        "Try again when a majority of the nodes is running. If that is not possible, copy the data of one running \
         node, which may be out of date{unarchived}"
    );
    let next = next_step::run(own_command_replacing(&["--archive"], "--allow-stale"), advice);
    Failure::Advised { why, advice: next.to_string() }
}

fn restore_from_archive(
    args: &Args,
    place: &str,
    replica: &mut Replica,
) -> Result<(SharedSource, Report), Failure> {
    let reader = open_archive_reader(args, place).map_err(ReplicaError::from)?;
    match archive::restore(&reader, replica, &mut |why| errln!("packmaster replicate: {why}")) {
        Ok(report) => {
            let writer = lock(&reader).writer_remark();
            for remark in writer.into_iter().chain(lock(&reader).stale_state_warning()) {
                errln!("packmaster replicate: {remark}");
            }
            Ok((reader, report))
        }
        Err(RestoreError::Lacks { why, fallback_state }) => {
            let advice = refused_restore_advice(args, place, fallback_state.as_deref());
            Err(Failure::Advised { why, advice })
        }
        Err(RestoreError::Other(error)) => Err(error.into()),
    }
}

fn refused_restore_advice(args: &Args, place: &str, whole: Option<&VerifiedState>) -> String {
    let next = if args.dest.exists() {
        let dest = format!(" -d {}", quoted(&format!("{}.whole", args.dest.display())));
        advise_other_state(place, whole, &["--archive", "-d", "--dest"], &dest)
    } else {
        advise_other_state(place, whole, &["--archive"], "")
    };
    format!("Nothing was restored. {next}")
}

fn update_archive(
    source: &SharedSource,
    replica: &mut Replica,
    mut archiver: Archiver,
    mut current: UpToDateAt,
) -> Result<(), Failure> {
    let handover = archiver.handle_for_replica();
    loop {
        handover.queue_replica_file(replica, locked(source).provenance().as_ref(), Some(current));
        let updated = archiver.upload_or_prune_and_retry(Duration::ZERO);
        handover.note_progress_in_replica(replica);
        replica.keep_note().map_err(ReplicaError::from)?;
        match updated.map_err(|error| archiver.report_write_error(&error))? {
            Some(true) => break,
            // Either the source is older than the archive, or another writer was faster. A second round shows which.
            Some(false) => {
                current = UpToDateAt::now();
                replica.round(source)?;
            }
            None => {
                let why = "the replica is damaged, and was not archived";
                return Err(ReplicaError::Refused(why.into()).into());
            }
        }
    }
    archiver.print_and_reset_added();
    Ok(())
}

/// Archives what the replica has. The source is lost, so the replica may have the only copy of its last commits.
fn archive_after_source_loss(replica: &mut Replica, mut archiver: Archiver) {
    if replica.load().is_err() {
        return;
    }
    archiver.handle_for_replica().queue_replica_file(replica, None, None);
    match archiver.upload_or_prune_and_retry(Duration::MAX) {
        Ok(Some(true)) => archiver.print_and_reset_added(),
        Ok(_) => {}
        Err(error) => _ = archiver.report_write_error(&error),
    }
}
