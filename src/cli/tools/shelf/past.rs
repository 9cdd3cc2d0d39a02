//! Reads a file as it is now, or as it was at an earlier point in time.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use packmaster_core::admin::{exact_rfc3339, rfc3339};
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::shelf::{Moment, Scan, ScanResumePoint};
use packmaster_core::storage::DiskFile;
use packmaster_core::types::Seq;
use packmaster_server::disk::HashBehind;
use packmaster_server::false_times::{self, FUTURE_US};
use packmaster_server::system::wall_us;

use super::progress_bar;
use crate::client::{Client, Failure, refused};
use crate::tools::moments::{GivenTime, parse_time_refusing_future};
use crate::tools::open_read_only;

#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct PointInTime {
    /// State after this transaction
    #[arg(long, value_name = "N", conflicts_with = "at_time")]
    at_seq: Option<u64>,
    /// State at this time: 2026-12-19T14:00:00+01:00, "2026-12-19 14:00 UTC", or a time ago such as 2h
    #[arg(long, value_name = "T", value_parser = parse_time_refusing_future)]
    at_time: Option<GivenTime>,
}

impl PointInTime {
    #[cfg(test)]
    pub(crate) fn at_seq(seq: u64) -> PointInTime {
        PointInTime { at_seq: Some(seq), at_time: None }
    }

    pub fn requested_moment(&self) -> Option<Moment> {
        let seq = self.at_seq.map(|seq| Moment::Seq(Seq(seq)));
        seq.or(self.at_time.map(|time| Moment::Time(time.time_us)))
    }

    /// Refuses a time such as "2h" if this host's clock disagrees with the cluster's.
    pub(crate) fn refuse_if_clocks_disagree(&self, client: &Client) -> Result<(), Failure> {
        if !self.at_time.is_some_and(|time| time.is_relative) {
            return Ok(());
        }
        let before_us = wall_us();
        // The command itself reports a cluster that does not answer.
        let Some(cluster_us) = client.cluster_time_us() else { return Ok(()) };
        if (before_us.saturating_sub(FUTURE_US)..=wall_us() + FUTURE_US).contains(&cluster_us) {
            return Ok(());
        }
        let [own, cluster] = [before_us, cluster_us].map(|us| rfc3339(us).unwrap_or_default());
        Err(refused(format!(
            "this host's clock shows {own}, but the cluster's shows {cluster}, so a relative time is ambiguous. \
             Correct the clock, or give a date and time, or use --at-seq"
        )))
    }

    /// Fails unless a scan of `file` has `reached` exactly the state of this point in time.
    pub fn check_reached_in_file(&self, file: &Path, reached: &ScanResumePoint) -> Result<()> {
        let Some(moment) = self.requested_moment() else { return Ok(()) };
        if reached.sealed.is_none() {
            bail!("{}", explain_unavailable_state(file)?);
        }
        let opened = open_read_only(file)?;
        false_times::check_times_trusted(&opened, opened.len()?, Some(moment))?;
        check_scan_reached_moment(moment, reached)
            .map_err(|why| anyhow!("{} {why}", file.display()))
    }
}

/// Fails unless a scan up to `moment` has reached exactly that state. The error text is meant to follow a file name.
pub(crate) fn check_scan_reached_moment(moment: Moment, reached: &ScanResumePoint) -> Result<()> {
    let Some((_, tip)) = reached.sealed else { bail!("begins after that point in time") };
    let seq = tip.seq;
    match moment {
        Moment::Seq(wanted) if wanted > seq => {
            bail!("ends with seq {seq}, and has no seq {wanted}")
        }
        // The seal of a first generation has no time, so every time seems to be after it.
        Moment::Time(_) if reached.time_us == 0 => bail!(
            "has no transaction at or before that time: --at-seq {seq} selects its first state"
        ),
        _ if reached.foreign.is_some() => bail!(
            "continues after seq {seq} with transactions of stock Durus, which have neither seqs nor times: give an \
             earlier point in time, or none"
        ),
        _ => Ok(()),
    }
}

/// Reads the objects of a file as of the point in time `at`.
pub fn locate_objects_as_of(file: &Path, at: &PointInTime) -> Result<ObjectLocations> {
    let objects = scan_objects(open_read_only(file)?, at.requested_moment())?;
    at.check_reached_in_file(file, objects.reached())?;
    Ok(objects)
}

/// Reads the objects of an open file, up to a point in time or to its end.
pub(crate) fn scan_objects(
    file: Arc<dyn DiskFile>,
    moment: Option<Moment>,
) -> Result<ObjectLocations> {
    let bar = progress_bar();
    let scan = Scan::new(file, None)?.expecting_chain()?.hashed_by(HashBehind::start());
    let objects = ObjectLocations::found_by(scan.at_moment(moment), &mut |done, whole| {
        bar.set_length(whole);
        bar.set_position(done);
    })?;
    bar.finish_and_clear();
    Ok(objects)
}

/// Why the file cannot be shown as of the requested point in time.
fn explain_unavailable_state(file: &Path) -> Result<String> {
    let now = locate_objects_as_of(file, &PointInTime::default())?;
    let name = file.display();
    Ok(match now.reached().sealed {
        Some((seal, _)) => format!(
            "{name} begins with seq {}: earlier states are in the file of the previous generation, if that is kept",
            seal.cut
        ),
        None => {
            format!("{name} is a plain Durus file without times: it can only be shown as it is now")
        }
    })
}

/// Describes the state that was read: "seq 12 of 2026-12-19T14:00:00Z", or the part of that which is known.
pub fn describe(objects: &ObjectLocations) -> String {
    let reached = objects.reached();
    match (reached.sealed, exact_rfc3339(reached.time_us)) {
        (Some((_, tip)), Some(time)) => format!("seq {} of {time}", tip.seq),
        (Some((_, tip)), None) => format!("seq {}", tip.seq),
        (None, _) => "a plain Durus file".to_owned(),
    }
}

/// Parses an oid such as 12 or 0x0c.
pub fn parse_oid(text: &str) -> Result<u64> {
    let parsed = match text.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16),
        None => text.parse(),
    };
    parsed.map_err(|_| anyhow::anyhow!("expected an oid: a number such as 12 or 0x0c"))
}

/// The class in a record's first pickle, such as "durus.persistent_dict.PersistentDict".
pub fn class_name(record: &[u8]) -> Result<String> {
    record.get(12..).context("the record has no data")?;
    Ok(packmaster_core::admin::listings::top::class_of(record).unwrap_or_else(|| "?".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_named_with_their_module() {
        let root = crate::client::durus::empty_root_record();
        assert_eq!(class_name(&root).unwrap(), "durus.persistent_dict.PersistentDict");
        assert_eq!(class_name(&root[..12]).unwrap(), "?");
    }
}
