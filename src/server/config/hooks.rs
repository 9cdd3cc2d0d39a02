//! The tables `[hook.NAME]`.

use std::collections::BTreeMap;
use std::time::Duration;

use packmaster_core::admin::events::EventKind;
use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::check::bad_key;
use super::{ConfigError, DurationValue};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_RETRIES: u8 = 3;

/// A table `[hook.NAME]` as it is written.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table [hook.NAME] with on, and command or url")]
pub struct RawHook {
    pub on: Vec<EventKind>,
    pub command: Option<Vec<String>>,
    pub url: Option<String>,
    pub timeout: Option<DurationValue>,
    pub retries: Option<u8>,
}

/// A checked hook: an action, and the kinds of event that trigger it.
#[derive(Clone, Debug, PartialEq)]
pub struct Hook {
    /// The hook's name. The log and the history show only this, since URLs and arguments may contain secrets.
    pub name: String,
    pub on: Vec<EventKind>,
    pub action: HookAction,
    /// The time limit for one attempt.
    pub timeout: Duration,
    pub retries: u8,
}

#[derive(Clone, Debug, PartialEq)]
pub enum HookAction {
    Run { program: String, arguments: Vec<String> },
    Post(Url),
}

pub(super) fn check_hooks(raw: BTreeMap<String, RawHook>) -> Result<Vec<Hook>, ConfigError> {
    raw.into_iter().map(|(name, raw)| check_hook(name, raw)).collect()
}

fn check_hook(name: String, raw: RawHook) -> Result<Hook, ConfigError> {
    let wrong = |why: &str| bad_key(format!("hook.{name}"), why);
    let action = match (raw.command.as_deref(), raw.url) {
        (Some([program, arguments @ ..]), None) => {
            HookAction::Run { program: program.clone(), arguments: arguments.to_vec() }
        }
        (None, Some(url)) => {
            let url = Url::parse(&url).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
            let why = "give a url such as https://example.com/path";
            HookAction::Post(url.ok_or_else(|| wrong(why))?)
        }
        _ => {
            let why = "give either a command, as a list of the program and its arguments, or a url";
            return Err(wrong(why));
        }
    };
    if raw.on.is_empty() {
        let why = "`on` is empty: list one or more of role, promote, pack, quarantine, member, verdict and problem";
        return Err(wrong(why));
    }
    let timeout = raw.timeout.map_or(DEFAULT_TIMEOUT, |span| span.0);
    if timeout.is_zero() {
        return Err(wrong("the timeout is 0: give a time such as \"10s\""));
    }
    Ok(Hook { name, on: raw.on, action, timeout, retries: raw.retries.unwrap_or(DEFAULT_RETRIES) })
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, EXAMPLE};

    #[test]
    fn hooks_that_cannot_work_are_refused() {
        for (table, why) in [
            ("on=['role']", "either a command"),
            ("on=['role'], command=[]", "either a command"),
            ("on=['role'], command=['x'], url='http://x'", "either a command"),
            ("on=['role'], url='host:80/x'", "give a url"),
            ("on=[], command=['x']", "`on` is empty"),
            ("on=['failover'], command=['x']", "promote"),
            ("on=['role'], command=['x'], timeout='0s'", "timeout is 0"),
        ] {
            let error =
                Config::parse(EXAMPLE, "example", &[format!("hook.a={{{table}}}")]).unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
        }
    }
}
