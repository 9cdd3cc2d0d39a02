//! The configuration as it is written: every key of the file, with only names and types checked.
//!
//! It can also be written as TOML, so that programs which create configurations create readable ones. TOML leaves
//! out a key whose value is `None`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use packmaster_core::admin::render::secrets::redact_set_argument;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use toml::de::{DeTable, Deserializer};
use toml::{Table, Value};

use super::{
    ByteSize, ConfigError, DURUS_PORT, HTTP_PORT, OneOrMore, PEER_PORT, RawLimits, with_port,
};
use crate::security::PortFiles;

/// A node's configuration as it is written.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RawConfig {
    pub cluster: String,
    pub node: String,
    pub data: PathBuf,
    #[serde(default, deserialize_with = "super::units::deserialize_list")]
    pub join: Option<Vec<String>>,
    pub advertise: Option<String>,
    pub role: Option<String>,
    pub import: Option<PathBuf>,
    pub durability: Option<String>,
    pub keep_generations: Option<u32>,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub listen: RawListen,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listener: Vec<RawListener>,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub http: RawHttp,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub ctl: RawCtl,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub tls: RawTls,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub member: Vec<RawMember>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hook: BTreeMap<String, super::RawHook>,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub timing: RawTiming,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub limits: RawLimits,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub log: RawLog,
}

/// The table `[listen]`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as [listen] with durus = \"127.0.0.1:2972\"")]
pub struct RawListen {
    pub durus: Option<OneOrMore>,
    pub peer: Option<String>,
    pub http: Option<String>,
    pub unix: Option<RawUnix>,
    pub allow: Option<RawAllow>,
}

/// An address for Durus clients with rules of its own.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table [[listener]] with address = \"127.0.0.1:2973\"")]
pub struct RawListener {
    pub address: String,
    pub allow: Option<OneOrMore>,
    #[serde(default)]
    pub read_only: bool,
    pub tls: Option<PortFiles>,
    #[serde(default, skip_serializing_if = "is_empty")]
    pub limits: RawListenerLimits,
}

/// The limits of one `[[listener]]`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as limits = { clients_max = 100 }")]
pub struct RawListenerLimits {
    pub clients_max: Option<usize>,
    pub transaction_bytes_max: Option<ByteSize>,
    pub bulk_oids_max: Option<u32>,
}

/// Who may read which pages.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table [http]; the address is listen.http")]
pub struct RawHttp {
    pub open: Option<Vec<String>>,
    pub administrators: Option<OneOrMore>,
    pub tls: Option<PortFiles>,
}

/// The networks and addresses that may connect to each port.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as [listen.allow] with durus = \"10.0.0.0/8\"")]
pub struct RawAllow {
    pub durus: Option<OneOrMore>,
    pub peer: Option<OneOrMore>,
    pub http: Option<OneOrMore>,
}

/// Who may connect to Unix sockets that have a path.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as [listen.unix] with group = \"www-data\"")]
pub struct RawUnix {
    pub owner: Option<String>,
    pub group: Option<String>,
    /// Octal digits.
    pub umask: Option<String>,
}

/// The Unix socket for ctl, and groups of users by the role that they have there.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as [ctl] with viewers = [\"adm\"]")]
pub struct RawCtl {
    pub socket: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub viewers: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operators: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admins: Vec<String>,
}

/// Paths of PEM files.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table [tls] with the paths ca, cert and key")]
pub struct RawTls {
    pub mode: Option<String>,
    pub ca: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

/// One table `[[member]]`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table [[member]] with id, name, durus, peer and http")]
pub struct RawMember {
    pub id: u64,
    pub name: String,
    pub durus: String,
    pub peer: String,
    pub http: String,
    #[serde(default)]
    pub priority: i64,
    pub may_be_master: Option<bool>,
    pub role: Option<String>,
}

/// In milliseconds, or in ticks of `raft_tick_ms`. Missing values have the defaults of the core.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as [timing] with beat_ms = 50")]
pub struct RawTiming {
    pub beat_ms: Option<u64>,
    pub silence_ms: Option<u64>,
    pub raft_tick_ms: Option<u64>,
    pub raft_election_ticks: Option<u64>,
    pub open_timeout_ms: Option<u64>,
    /// In microseconds.
    pub busy_poll_us: Option<u64>,
}

/// The table `[log]`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a table, such as [log] with level = \"info\"")]
pub struct RawLog {
    pub level: Option<String>,
    pub format: Option<String>,
    pub file: Option<PathBuf>,
    pub otlp_endpoint: Option<String>,
    pub otlp_commits_one_in: Option<u64>,
}

/// Whether nothing in the table is set, so that it can be omitted.
fn is_empty<T: Default + PartialEq>(table: &T) -> bool {
    *table == T::default()
}

impl RawConfig {
    /// Parses a configuration without checking it. `origin` names the source of the text in error messages.
    pub fn parse(text: &str, origin: &str, overrides: &[String]) -> Result<RawConfig, ConfigError> {
        parse(text, origin, overrides)
    }

    pub(super) fn add_default_ports(&mut self) {
        let complete = |address: &mut String, port| *address = with_port(address, port);
        for RawMember { durus, peer, http, .. } in &mut self.member {
            complete(durus, DURUS_PORT);
            complete(peer, PEER_PORT);
            complete(http, HTTP_PORT);
        }
        let RawListen { durus, peer, http, .. } = &mut self.listen;
        let listeners = self.listener.iter_mut().map(|listener| &mut listener.address);
        let durus = durus.iter_mut().flat_map(|all| &mut all.0);
        durus.chain(listeners).for_each(|address| complete(address, DURUS_PORT));
        self.join.iter_mut().flatten().chain(peer).for_each(|address| complete(address, PEER_PORT));
        http.iter_mut().for_each(|address| complete(address, HTTP_PORT));
    }

    /// The text of a configuration file.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("strings, numbers and tables can always be written")
    }
}

pub(super) fn parse<T: DeserializeOwned>(
    text: &str,
    origin: &str,
    overrides: &[String],
) -> Result<T, ConfigError> {
    let syntax = |error: toml::de::Error| ConfigError::Syntax {
        origin: origin.to_string(),
        message: in_words_of_toml(&error),
    };
    if overrides.is_empty() {
        // Without overrides the text is parsed directly, so that errors show the line.
        return toml::from_str(text).map_err(syntax);
    }
    let mut table: Table = text.parse().map_err(syntax)?;
    for given in overrides {
        apply_override(&mut table, given)
            .map_err(|why| ConfigError::Override { given: given.clone(), why: why.to_string() })?;
    }
    // Convert through text, since `Table::try_into` would compile a second deserializer for every type above.
    let text = table.to_string();
    let read = DeTable::parse(&text).and_then(|table| T::deserialize(Deserializer::from(table)));
    read.map_err(|error| {
        let overrides = Vec::from_iter(overrides.iter().map(|given| redact_set_argument(given)));
        let origin = format!("{origin}, with {}", overrides.join(", "));
        ConfigError::Syntax { origin, message: in_words_of_toml(&error) }
    })
}

/// The error's message, without serde's names for Rust's types.
fn in_words_of_toml(error: &toml::de::Error) -> String {
    let Some((_, expected)) = error.message().rsplit_once(", expected ") else {
        return error.to_string();
    };
    let form = match expected {
        "u8" => "a whole number from 0 to 255",
        "u32" | "u64" | "usize" => "a whole number from 0 up, without quotes",
        "i64" => "a whole number, without quotes",
        "a boolean" => "true or false, without quotes",
        "a sequence" => {
            "a list in brackets, or for members and listeners [[member]] and [[listener]]"
        }
        "a map" => "tables such as [hook.NAME]",
        "a string" | "path string" => "a string in quotes",
        other => other,
    };
    error.to_string().replace(&format!("expected {expected}"), &format!("expected {form}"))
}

/// Applies an override such as `timing.beat_ms=20`. The value is TOML other than a date, or else a plain string.
fn apply_override(table: &mut Table, given: &str) -> Result<(), &'static str> {
    let (key, value) =
        given.split_once('=').ok_or("not of the form KEY=VALUE, such as timing.beat_ms=20")?;
    let mut path: Vec<&str> = key.trim().split('.').collect();
    let last = path.pop().filter(|last| !last.is_empty()).ok_or("there is no key before the =")?;
    let mut at = table;
    for part in path {
        at = at.entry(part).or_insert_with(|| Value::Table(Table::new())).as_table_mut().ok_or(
            "only keys of tables can be set: edit the file to change members or listeners",
        )?;
    }
    let tables =
        |value: &Value| value.as_array().is_some_and(|all| all.iter().any(Value::is_table));
    if last == "member" || at.get(last).is_some_and(tables) {
        return Err("members and listeners cannot be set: edit the file");
    }
    let value = value.trim();
    let parsed = format!("v = {value}").parse::<Table>().ok();
    let parsed = parsed.filter(|table| table.len() == 1).and_then(|mut table| table.remove("v"));
    let parsed = parsed.filter(|value| !value.is_datetime());
    at.insert(last.to_string(), parsed.unwrap_or_else(|| Value::String(value.to_string())));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::RawProxy;

    #[test]
    fn a_key_of_the_wrong_shape_gets_the_right_form() {
        let tables = "listen listen.unix listen.allow listener http http.tls ctl tls member hook hook.x \
            timing limits log";
        let numbers = "keep_generations timing.beat_ms limits.clients_max hook.x.retries";
        for key in tables.split(' ').chain(numbers.split(' ')) {
            for value in ["'text'", "-1", "true", "[1]"] {
                let why = RawConfig::parse(&format!("{key} = {value}"), "file", &[])
                    .unwrap_err()
                    .to_string();
                let is_rust = ["struct", "Raw", "expected u", "a sequence", "a map"]
                    .map(|word| why.contains(word));
                assert!(why.contains("expected") && !is_rust.contains(&true), "{why}");
            }
        }
        let why = parse::<RawProxy>("listen = '127.0.0.1:2990'", "file", &[]).err().unwrap();
        assert!(why.to_string().contains("[listen] with durus = "), "{why}");
    }
}
