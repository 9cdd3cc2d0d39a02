//! `ctl config`: the settings of the whole cluster.

use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table};
use packmaster_core::admin::listings::config::{ConfigListing, display_value};
use packmaster_core::control::{ARCHIVE_RECIPIENT, ARCHIVE_URL, check_setting};
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb as Ask;
use packmaster_server::archive::local_path;
use packmaster_server::errln;

use super::archive_directory;
use crate::client::{Client, Failure, refused};
use crate::ctl::{CtlOutput, success_output};
use crate::tools::archive::ArchiveEncryptionKeys;

/// Width of the table in characters when the output is not a terminal.
const WIDTH: u16 = 120;

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show every setting with its value and purpose
    #[command(after_help = "Example: packmaster ctl config show")]
    Show,
    /// Change one setting
    #[command(after_help = "\
The change is agreed through Raft, recorded in the history, and takes effect on every node at once.
Examples: packmaster ctl config set pack.garbage_share 50
          packmaster ctl config set pack.hours 22-5
          packmaster ctl config set pack.rate 20MiB
          packmaster ctl config set durability all
  packmaster ctl config set archive.url s3://bucket/site
          packmaster ctl config set pack.rate default")]
    Set {
        /// Name of the setting, as in `config show`
        name: String,
        /// The new value, such as 50, 20MiB, 12h or 22-5; `default` resets the setting
        value: String,
    },
}

pub(in crate::ctl) fn run(client: &Client, verb: &Verb) -> Result<CtlOutput, Failure> {
    match verb {
        Verb::Show => show_settings(client),
        Verb::Set { name, value } if name == ARCHIVE_URL => set_archive_url(client, value),
        Verb::Set { name, value } => {
            if name == ARCHIVE_RECIPIENT {
                // The nodes check only the format of a key.
                let keys = check_setting(name, value).map_err(refused)?.unwrap_or_default();
                ArchiveEncryptionKeys::for_recipients(&keys).map_err(refused)?;
            }
            set(client, name, value)
        }
    }
}

fn set_archive_url(client: &Client, given: &str) -> Result<CtlOutput, Failure> {
    let url = check_setting(ARCHIVE_URL, given).ok().flatten().unwrap_or_default();
    let directory = local_path(&url).filter(|path| path.is_absolute());
    if let Some(directory) = &directory {
        archive_directory::create_owned_by_node_user(client, directory);
    }
    let answer = if is_faulty_archive(client, &url) {
        turn_archive_off_and_on(client, given)?
    } else {
        set(client, ARCHIVE_URL, given)?
    };
    if directory.is_some() {
        archive_directory::warn_if_nodes_cannot_use(client, &url);
    }
    Ok(answer)
}

fn set(client: &Client, name: &str, value: &str) -> Result<CtlOutput, Failure> {
    let set = admin::ConfigSet { name: name.to_owned(), value: value.to_owned() };
    client.change(Ask::ConfigSet(set)).map(success_output)
}

fn is_faulty_archive(client: &Client, url: &str) -> bool {
    let archive = client.status().ok().and_then(|status| status.backups.archive);
    archive.is_some_and(|archive| archive.fault.is_some() && archive.url == url)
}

/// Turns the archive off and on again. The nodes forget what they know of an archive when the setting changes.
fn turn_archive_off_and_on(client: &Client, url: &str) -> Result<CtlOutput, Failure> {
    errln!("turning the archive off and on again; if this is interrupted, repeat the command");
    set(client, ARCHIVE_URL, "default")?;
    let mut answer = set(client, ARCHIVE_URL, url)?;
    answer.text += ". An archive that exists there is continued; otherwise a new one is created";
    Ok(answer)
}

fn show_settings(client: &Client) -> Result<CtlOutput, Failure> {
    let listing: ConfigListing = client.read(Ask::ConfigShow(admin::ConfigShow {}))?;
    let text = settings_table(&listing, Table::new().width().unwrap_or(WIDTH)).to_string();
    let json = serde_json::to_value(&listing).expect("settings are always representable");
    Ok(CtlOutput { text, json, exit_code: 0 })
}

fn settings_table(listing: &ConfigListing, width: u16) -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING).set_content_arrangement(ContentArrangement::Dynamic);
    table.set_width(width).set_header(["setting", "value", "unit", "meaning"]);
    for setting in &listing.settings {
        table.add_row([&setting.name, &display_value(setting), &setting.unit, &setting.help]);
    }
    table
}

#[cfg(test)]
mod tests {

    use packmaster_core::admin::data_reply;
    use packmaster_core::admin::listings::config::show;
    use packmaster_core::control::State;

    use super::*;
    use crate::client::fake_node::FakeNode;

    #[test]
    fn help_texts_are_wrapped() {
        let text = settings_table(&show("c", &State::default(), 1), WIDTH).to_string();
        let longest = text.lines().map(|line| line.chars().count()).max();
        assert!(longest <= Some(WIDTH.into()), "{longest:?}: {text}");
        assert!(text.contains("1h (default)"), "{text}");
    }

    #[test]
    fn show_lists_the_settings_and_set_sends_the_arguments() {
        let node = FakeNode::start(|request| {
            Some(match request.verb.unwrap() {
                Ask::ConfigShow(_) => data_reply(request.id, &show("c", &State::default(), 1)),
                Ask::ConfigSet(set) => {
                    FakeNode::success_reply(request.id, &format!("{} is {:?}", set.name, set.value))
                }
                _ => panic!("not asked for by config"),
            })
        });
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        let shown = run(&client, &Verb::Show).unwrap();
        assert!(shown.text.contains("pack.min_distance"), "{}", shown.text);
        assert_eq!(shown.json["settings"][0]["name"], "pack.garbage_share");
        let set = Verb::Set { name: "pack.hours".into(), value: "22-5".into() };
        assert_eq!(run(&client, &set).unwrap().text, "pack.hours is \"22-5\"");
    }
}
