//! `ctl generations`: which generations each node has on its disk, and why.

use packmaster_core::admin::listings::generations::GenerationListing;
use packmaster_core::admin::render;
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;

use crate::client::{Client, Failure};
use crate::ctl::CtlOutput;

pub(in crate::ctl) const HELP: &str = "\
Settings limit older generations by number, age and space (`packmaster ctl config show`). Generations that a member
still needs, or that a backup or a replica is reading, are kept too. A node that is short of disk space removes older
generations, and this command lists those.
Example: packmaster ctl generations";

pub(in crate::ctl) fn run(client: &Client) -> Result<CtlOutput, Failure> {
    let listing: GenerationListing = client.read(Verb::Generations(admin::Generations {}))?;
    let mut text = render::render_generations(&listing).trim_end().to_owned();
    text.extend(listing.new_files.iter().map(|file| format!("\n{}", file.text())));
    let json = serde_json::to_value(&listing).expect("generations are always representable");
    Ok(CtlOutput { text, json, exit_code: 0 })
}
