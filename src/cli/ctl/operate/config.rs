//! `ctl config`: the settings of the whole cluster.

mod file;

use std::path::PathBuf;

use comfy_table::presets::NOTHING;
use comfy_table::{ContentArrangement, Table};
use packmaster_core::admin::listings::config::{ConfigListing, Difference, display_value};
use packmaster_core::control::{ARCHIVE_RECIPIENT, ARCHIVE_URL, check_setting, setting_with_unit};
use packmaster_proto::admin::admin_request::Verb as Ask;
use packmaster_proto::admin::{ConfigApply, ConfigSet, ConfigShow};
use packmaster_server::archive::local_path;
use serde_json::json;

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
    /// Print the value of one setting, or all settings as TOML
    #[command(after_help = "\
Examples: packmaster ctl config get pack.rate
          packmaster ctl config get >settings.toml")]
    Get {
        /// Name of the setting, as in `config show`
        name: Option<String>,
    },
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
    /// Show which settings a TOML file would change
    #[command(after_help = "Example: packmaster ctl config diff settings.toml")]
    Diff {
        /// The file, in the form that `config get` prints; - is standard input
        file: PathBuf,
    },
    /// Change all settings that a TOML file names, or none; the others stay
    #[command(after_help = "Example: packmaster ctl config apply settings.toml")]
    Apply {
        /// The file, in the form that `config get` prints; - is standard input
        file: PathBuf,
    },
}

pub(in crate::ctl) fn run(client: &Client, verb: &Verb) -> Result<CtlOutput, Failure> {
    let listing: ConfigListing = client.read(Ask::ConfigShow(ConfigShow {}))?;
    let output = |text, json| Ok(CtlOutput { text, json, exit_code: 0 });
    match verb {
        Verb::Show => {
            let width = Table::new().width().unwrap_or(WIDTH);
            output(settings_table(&listing, width).to_string(), json!(listing))
        }
        Verb::Get { name: None } => output(file::to_toml(&listing), json!(listing)),
        Verb::Get { name: Some(name) } => {
            let setting = listing.setting(name).map_err(refused)?;
            output(setting_with_unit(name, &setting.value), json!(setting))
        }
        Verb::Set { name, value } => {
            let set = ConfigSet { name: name.clone(), value: value.clone() };
            change(client, &listing, std::slice::from_ref(&set), Ask::ConfigSet(set.clone()))
        }
        Verb::Diff { file } => {
            let differences = check(&listing, &file::read(file)?)?;
            output(describe(&differences), json!({"differences": differences}))
        }
        Verb::Apply { file } => {
            let settings = file::read(file)?;
            change(client, &listing, &settings.clone(), Ask::ConfigApply(ConfigApply { settings }))
        }
    }
}

fn check(listing: &ConfigListing, wanted: &[ConfigSet]) -> Result<Vec<Difference>, Failure> {
    // The nodes check only the format of a key.
    let keys = canonical_value(wanted, ARCHIVE_RECIPIENT).unwrap_or_default();
    ArchiveEncryptionKeys::for_recipients(&keys).map_err(refused)?;
    listing.differences(wanted).map_err(refused)
}

fn canonical_value(wanted: &[ConfigSet], name: &str) -> Option<String> {
    check_setting(name, &wanted.iter().find(|set| set.name == name)?.value).ok()?
}

/// The Raft leader decides what changes, since the `listing` may be behind.
fn change(
    client: &Client,
    listing: &ConfigListing,
    wanted: &[ConfigSet],
    request: Ask,
) -> Result<CtlOutput, Failure> {
    check(listing, wanted)?;
    let url = canonical_value(wanted, ARCHIVE_URL).unwrap_or_default();
    let directory = local_path(&url).filter(|path| path.is_absolute());
    // The directory of the present archive may be missing only because its disk is not mounted.
    let is_new = listing.setting(ARCHIVE_URL).is_ok_and(|present| present.value != url);
    if let Some(directory) = directory.as_ref().filter(|_| is_new) {
        archive_directory::create_owned_by_node_user(client, directory);
    }
    let answer = client.change(request).map(success_output)?;
    if directory.is_some() {
        archive_directory::warn_if_nodes_cannot_use(client, &url);
    }
    Ok(answer)
}

fn describe(differences: &[Difference]) -> String {
    let line = |Difference { name, value, wanted }: &Difference| {
        let [value, wanted] = [value, wanted].map(|text| setting_with_unit(name, text));
        format!("{name}: {value:?} would become {wanted:?}")
    };
    if differences.is_empty() {
        return "the settings have these values already".to_owned();
    }
    Vec::from_iter(differences.iter().map(line)).join("\n")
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
