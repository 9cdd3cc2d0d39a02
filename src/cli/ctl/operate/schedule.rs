//! `ctl promote --at` and `--when-idle`. The cluster keeps the schedule, so ctl need not keep running.

use packmaster_proto::admin::SchedulePromote;
use packmaster_proto::admin::admin_request::Verb;

use crate::client::Client;
use crate::tools::moments::{GivenTime, parse_future_time};

#[derive(Debug, Default, clap::Args)]
#[group(multiple = false, conflicts_with_all = ["force", "accept_loss"])]
pub struct PromoteScheduleArgs {
    /// Promote later: at 2027-01-09T03:00:00+01:00, at "2027-01-09 02:00 UTC", or after a time such as 2h
    #[arg(long, value_name = "T", value_parser = parse_future_time)]
    at: Option<GivenTime>,
    /// Promote when nothing was committed for 2 seconds, and no pack is in progress
    #[arg(long)]
    when_idle: bool,
    /// Cancel the scheduled promote of this node
    #[arg(long, conflicts_with = "dry_run")]
    cancel: bool,
}

impl PromoteScheduleArgs {
    /// The request that schedules or cancels a promote. `None` if the promote is to begin now.
    pub(super) fn to_request(
        &self,
        client: &Client,
        node: &str,
        dry_run: bool,
        reason: &str,
    ) -> Option<Verb> {
        let request = SchedulePromote {
            node: node.into(),
            // 0 stands for no time.
            at_wall_us: self.at.map_or(0, |time| time.to_cluster_time_us(client).max(1)),
            cancel: self.cancel,
            dry_run,
            reason: reason.into(),
        };
        let is_scheduled = self.at.is_some() || self.when_idle || self.cancel;
        is_scheduled.then_some(Verb::SchedulePromote(request))
    }
}
