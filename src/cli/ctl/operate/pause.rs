//! `ctl pause` and `ctl resume`: stop automatic elections during maintenance, and allow them again.

use std::ffi::OsString;
use std::time::Duration;

use packmaster_proto::admin::SetPause;
use packmaster_proto::admin::admin_request::Verb;

use crate::client::{Client, Failure};
use crate::ctl::{CtlOutput, success_output};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
While elections are paused, no node replaces a failed master automatically. `packmaster ctl promote` still works.
A paused node keeps its role: as master it is not replaced, and as slave it is elected only if no other node can be.
Examples: packmaster ctl pause --for 1h
          packmaster ctl pause n2")]
pub struct PauseArgs {
    /// Pause only this member; `--node NAME` means the same
    #[arg(value_name = "NODE")]
    member: Option<String>,
    /// Resume automatically after this time, such as 30m
    #[arg(long = "for", value_name = "TIME", value_parser = packmaster_core::parse::duration)]
    span: Option<Duration>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: packmaster ctl resume")]
pub struct ResumeArgs {
    /// End the pause of this member; `--node NAME` means the same
    #[arg(value_name = "NODE")]
    member: Option<String>,
}

pub(in crate::ctl) fn pause_elections(
    client: &Client,
    args: PauseArgs,
) -> Result<CtlOutput, Failure> {
    // 0 would mean for ever.
    let for_ms =
        args.span.map_or(0, |span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1));
    let node = args.member.unwrap_or_default();
    client.change(Verb::SetPause(SetPause { paused: true, for_ms, node })).map(success_output)
}

pub(in crate::ctl) fn resume_elections(
    client: &Client,
    args: ResumeArgs,
) -> Result<CtlOutput, Failure> {
    let node = args.member.unwrap_or_default();
    client.change(Verb::SetPause(SetPause { paused: false, for_ms: 0, node })).map(success_output)
}

/// Turns `ctl pause --node n2` into `ctl pause n2`. Everywhere else `--node` has the addresses to ask. If clap parsed
/// the name as that option, it would replace the addresses, and the request could go to another cluster.
pub fn rewrite_pause_node_flag(mut words: Vec<OsString>) -> Vec<OsString> {
    let is_name =
        |word: &str| !word.is_empty() && !word.starts_with('-') && !word.contains([':', '/', ',']);
    let is_ctl = words.get(1).is_some_and(|word| word == "ctl");
    let verb = words.iter().position(|word| is_ctl && (word == "pause" || word == "resume"));
    for at in verb.unwrap_or(words.len())..words.len() {
        let word = words[at].to_str().unwrap_or_default();
        if let Some(name) = word.strip_prefix("--node=").filter(|name| is_name(name)) {
            words[at] = name.into();
        } else if word == "--node"
            && words.get(at + 1).and_then(|next| next.to_str()).is_some_and(is_name)
        {
            words.remove(at);
            break;
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_after_node_is_the_member_and_addresses_stay() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (typed, meant) in [
            ("p ctl --node a:1 pause --node n2 --for 1h", "p ctl --node a:1 pause n2 --for 1h"),
            ("p ctl resume --node /run/x --node=n2", "p ctl resume --node /run/x n2"),
            ("p ctl --node db1 pause", "p ctl --node db1 pause"),
            ("p ctl verify --node n2", "p ctl verify --node n2"),
        ] {
            assert_eq!(rewrite_pause_node_flag(words(typed)), words(meant));
        }
    }
}
