//! `ctl accept-archive-loss`: the archive continues without what it has lost.

use packmaster_core::admin::render::shell::quoted;
use packmaster_proto::admin::RestartArchive;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_server::archive::local_path;

use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::ctl::operate::archive_directory;

pub(in crate::ctl) const HELP: &str = "\
`packmaster status` shows the problem archive_damaged while the archive lacks something that was written to it. If a \
disk is only not mounted, mount it instead. After this command, an archive that exists at archive.url is continued; \
otherwise a new one is created. This needs the role admin.

Example: packmaster ctl accept-archive-loss";

pub(in crate::ctl) fn run(client: &Client) -> Result<CtlOutput, Failure> {
    let archive = client.status()?.backups.archive;
    let archive = archive.ok_or_else(|| refused("this database has no archive"))?;
    let url = quoted(&archive.url);
    if archive.fault.is_none() {
        let text = format!("there is no loss to accept: no fault of the archive {url} is known");
        return Ok(CtlOutput::from_message(text).changed(false));
    }
    let directory = local_path(&archive.url);
    if let Some(directory) = &directory {
        archive_directory::create_owned_by_node_user(client, directory);
    }
    client.change(Verb::RestartArchive(RestartArchive {})).map_err(|failure| match failure {
        // The command needs all members to be known to run this release.
        Failure::Refused(why) => refused(format!(
            "{why}\nThese two commands do the same:\n  packmaster ctl config set archive.url default\n  \
             packmaster ctl config set archive.url {url}"
        )),
        other => other,
    })?;
    if directory.is_some() {
        archive_directory::warn_if_nodes_cannot_use(client, &archive.url);
    }
    let text = format!(
        "the loss is accepted. An archive that exists at {url} is continued; otherwise a new one is created"
    );
    Ok(CtlOutput::from_message(text).changed(true))
}
