//! Lists the subcommands in `--help` in groups by task. clap has headings only for options.

use clap::Command;
use packmaster_core::admin::render::wrap;

/// A heading, and the names of its commands.
pub type Group = (&'static str, &'static [&'static str]);

/// Returns `command` with a help of at most `width` columns that lists `groups` in place of all subcommands.
///
/// The groups stay one section called "Commands", in which only the commands are indented by two spaces. Scripts find
/// the commands that way.
pub fn with_grouped_help(command: Command, groups: &[Group], width: usize) -> Command {
    let names = || groups.iter().flat_map(|(_, names)| *names);
    let name_width = names().map(|name| name.len()).max().unwrap_or(0);
    let mut sections = Vec::new();
    for (heading, names) in groups {
        let mut section = format!("   -- {heading} --\n");
        for name in *names {
            let listed = command.find_subcommand(name).expect("a group names an existing command");
            let about = listed.get_about().map_or_default(ToString::to_string);
            section +=
                &wrap::indented(&format!("  {name:name_width$}  {about}"), name_width + 4, width);
        }
        sections.push(section);
    }
    let commands = sections.join("  \n");
    command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\nCommands:\n{commands}\nOptions:\n\
         {{options}}{{after-help}}"
    ))
}
