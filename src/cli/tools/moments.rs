//! Parses points in time on the command line. Each parser prints to standard error how it has understood its text.

use anyhow::{Result, bail, ensure};
use chrono::{
    DateTime, Days, FixedOffset, Local, MappedLocalTime, Offset, SecondsFormat, TimeZone, Utc,
};
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::render::format_ms_whole;
use packmaster_core::parse::{TimeDirection, is_date_without_zone, point_in_time_us};
use packmaster_server::errln;
use packmaster_server::own_command::ABSOLUTE_AT_TIME;
use packmaster_server::system::wall_us;

use crate::client::Client;

/// A smaller difference between this host's clock and the cluster's is not corrected.
const IGNORED_CLOCK_SKEW_US_MAX: u64 = 1_000_000;

/// Microseconds since 1970-01-01 UTC. A duration counts back from now.
pub fn parse_time_us(text: &str) -> Result<u64> {
    Ok(parse_date_or_time_ago(text)?.time_us)
}

/// A point in time in the past, parsed from the command line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GivenTime {
    pub time_us: u64,
    /// The time was given as a duration, and counted from this host's clock.
    pub is_relative: bool,
}

impl GivenTime {
    /// The time by the cluster's clock, which dates decisions and commits. Only a relative time is corrected.
    pub(crate) fn to_cluster_time_us(self, client: &Client) -> u64 {
        if !self.is_relative {
            return self.time_us;
        }
        let before_us = wall_us();
        // The command itself reports a cluster that does not answer.
        let Some(cluster_us) = client.cluster_time_us() else { return self.time_us };
        // The node has read its clock at some time during the request.
        let own_us = cluster_us.max(before_us).min(wall_us());
        if own_us.abs_diff(cluster_us) <= IGNORED_CLOCK_SKEW_US_MAX {
            return self.time_us;
        }
        let corrected_us = self.time_us.saturating_add(cluster_us).saturating_sub(own_us);
        errln!(
            "this host's clock differs from the cluster's by {}; by the cluster's clock, that time is {}",
            format_ms_whole(own_us.abs_diff(cluster_us) / 1000),
            format_rfc3339(corrected_us)
        );
        corrected_us
    }
}

/// Like `parse_time_us`, but remembers whether the time is relative.
pub(crate) fn parse_date_or_time_ago(text: &str) -> Result<GivenTime> {
    parse_date_or_duration(text, TimeDirection::Past)
}

fn parse_date_or_duration(text: &str, side: TimeDirection) -> Result<GivenTime> {
    let now = wall_us();
    let time = parse_unambiguous_us(text, now, side)?;
    let is_relative = point_in_time_us(text, now + 1, side)? != time;
    Ok(GivenTime { time_us: print_and_return_time(text, time, now), is_relative })
}

/// Parses the time of an earlier state. Rejects a future time, whose state is not known yet.
pub(crate) fn parse_time_refusing_future(text: &str) -> Result<GivenTime> {
    let now = wall_us();
    let time = parse_unambiguous_us(text, now, TimeDirection::Past)?;
    if time > now {
        let [time, now] = [time, now].map(format_rfc3339);
        bail!("{time} is in the future: it is now {now}");
    }
    let time = parse_date_or_time_ago(text)?;
    if time.is_relative {
        ABSOLUTE_AT_TIME.get_or_init(|| format_rfc3339(time.time_us));
    }
    Ok(time)
}

/// Like `parse_date_or_time_ago`, but a duration counts forward from now.
pub(crate) fn parse_future_time(text: &str) -> Result<GivenTime> {
    parse_date_or_duration(text, TimeDirection::Future)
}

fn parse_unambiguous_us(text: &str, now_us: u64, side: TimeDirection) -> Result<u64> {
    let time_us = point_in_time_us(text, now_us, side)?;
    if is_date_without_zone(text) {
        refuse_unless_utc(time_us, now_us, &Local)?;
        // chrono takes a zone that it cannot read for UTC, such as "CET-1CEST", which lacks the dates of the summer.
        let zone = std::env::var("TZ").unwrap_or_default();
        ensure!(
            !zone.contains(|digit| ('1'..='9').contains(&digit)),
            "this host's time zone {zone:?} is not UTC, so the time needs a zone. For local time, add what `date +%:z` \
             prints. For UTC, write {}",
            format_rfc3339(time_us)
        );
    }
    Ok(time_us)
}

/// `time_us` is a date without a zone, read as UTC. A zone that agrees with UTC only in winter counts as another one,
/// so that a script does not begin to fail in spring.
fn refuse_unless_utc(time_us: u64, now_us: u64, zone: &impl TimeZone) -> Result<()> {
    let date = |time_us: u64| DateTime::from_timestamp_micros(time_us as i64).unwrap_or_default();
    let wall = date(time_us).naive_utc();
    let seasons = (0..4).map(|season| date(now_us).naive_utc() - Days::new(91 * season));
    if seasons.chain([wall]).all(|time| zone.offset_from_utc_datetime(&time).fix() == Utc.fix()) {
        return Ok(());
    }
    let with = |offset: FixedOffset| format!("{}{offset}", wall.format("%Y-%m-%dT%H:%M:%S%.f"));
    // When the clocks change, a time on the wall occurs twice, or never.
    let local = match zone.offset_from_local_datetime(&wall) {
        MappedLocalTime::Single(offset) => with(offset.fix()),
        MappedLocalTime::Ambiguous(one, other) => {
            format!("{} or {}", with(one.fix()), with(other.fix()))
        }
        MappedLocalTime::None => with(zone.offset_from_utc_datetime(&wall).fix()),
    };
    bail!(
        "this host's time zone is not UTC, so the time needs a zone. For local time, write {local}. For UTC, write \
         {}",
        date(time_us).to_rfc3339_opts(SecondsFormat::AutoSi, true)
    )
}

fn print_and_return_time(text: &str, time: u64, now: u64) -> u64 {
    let distance = format_ms_whole(now.abs_diff(time) / 1000);
    let side = if time > now { "from now" } else { "ago" };
    errln!("{text:?} means {}, which is {distance} {side}", format_rfc3339(time));
    time
}

fn format_rfc3339(time_us: u64) -> String {
    exact_rfc3339(time_us.max(1)).unwrap_or_default()
}

#[cfg(test)]
mod tests {

    use packmaster_proto::admin::{AdminReply, ClusterTime};
    use prost::Message;

    use super::*;
    use crate::client::fake_node::FakeNode;

    #[test]
    fn a_relative_time_counts_back_from_the_clock_of_the_cluster() {
        const DAY_US: u64 = 86_400_000_000;
        for cluster_us in [wall_us() - 10 * DAY_US, wall_us() + 10 * DAY_US] {
            let node = FakeNode::start(move |request| {
                let time = ClusterTime { wall_us: cluster_us, ..ClusterTime::default() };
                Some(AdminReply {
                    data: time.encode_to_vec().into(),
                    ..FakeNode::success_reply(request.id, "")
                })
            });
            let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
            let since_us = parse_date_or_time_ago("2days").unwrap().to_cluster_time_us(&client);
            assert!(since_us.abs_diff(cluster_us - 2 * DAY_US) < DAY_US / 24);
            let date = parse_date_or_time_ago("2020-01-01Z").unwrap();
            assert_eq!(date.to_cluster_time_us(&client), date.time_us);
        }
    }

    #[test]
    fn both_spellings_of_a_time_without_a_zone_can_be_pasted() {
        let parse = |text| point_in_time_us(text, 0, TimeDirection::Past).unwrap();
        let time_us = parse("2026-12-19 14:00:00.25");
        refuse_unless_utc(time_us, time_us, &Utc).unwrap();
        let west = FixedOffset::west_opt(5 * 3600).unwrap();
        let why = refuse_unless_utc(time_us, time_us, &west).unwrap_err().to_string();
        let (local, utc) = ("2026-12-19T14:00:00.250-05:00", "2026-12-19T14:00:00.250Z");
        assert!(why.contains(local) && why.contains(utc), "{why}");
        assert_eq!([parse(local), parse(utc)], [time_us + 5 * 3_600_000_000, time_us]);
        let texts =
            ["2026-12-19", "20261219", " 2026-12-19t14:00 ", local, utc, "2026-12-19 utc", "2h"];
        assert_eq!(texts.map(is_date_without_zone), [true, true, true, false, false, false, false]);
    }

    #[test]
    fn an_earlier_state_cannot_be_in_the_future() {
        assert!(parse_time_refusing_future("0s").unwrap().is_relative);
        assert!(!parse_time_refusing_future("2020-01-01Z").unwrap().is_relative);
        for text in ["2999-01-01Z", "in 1h"] {
            assert!(
                parse_time_refusing_future(text).unwrap_err().to_string().contains("in the future")
            );
        }
    }
}
