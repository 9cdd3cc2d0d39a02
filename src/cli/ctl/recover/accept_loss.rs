//! `ctl accept-loss`: a single node continues without the commits that it is missing.

use packmaster_proto::admin::AcceptLoss;
use packmaster_proto::admin::admin_request::Verb;

use crate::client::{Client, Failure};
use crate::ctl::{CtlOutput, success_output};

pub(in crate::ctl) const HELP: &str = "\
A single node that learns that it once had more commits takes no new ones, and `packmaster status` shows the problem \
commits_missing. This command gives up all commits that are missing now, also those that a proxy or the archive \
reports later. The archive keeps them in its former timeline. If a disk, a backup or the archive has the commits, put \
that disk back or use `ctl restore` instead: two histories cannot be merged. This needs the role admin.

Example: packmaster ctl accept-loss";

pub(in crate::ctl) fn run(client: &Client) -> Result<CtlOutput, Failure> {
    if client.status()?.is_missing_generation() {
        return super::salvage::continue_with_intact_file(client);
    }
    client.change(Verb::AcceptLoss(AcceptLoss {})).map(success_output)
}
