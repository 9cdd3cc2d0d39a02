//! Configuration files: text, then overrides, separated by zero bytes. The result is a checked `Config` or an error
//! that names the place.

use packmaster_server::config::{Config, ConfigError, DurusAddress, RawConfig};

/// A message shortens a long line only after so many characters.
const QUOTED_CHARS_MIN: usize = 200;

pub fn run(bytes: &[u8]) {
    let mut pieces = bytes.split(|byte| *byte == 0).map(String::from_utf8_lossy);
    let text = pieces.next().unwrap_or_default();
    let overrides: Vec<String> = pieces.map(String::from).collect();
    match Config::parse(&text, "fuzzed.toml", &overrides) {
        Ok(config) => check(&config, &text, &overrides),
        Err(error) => check_error(&error, &overrides),
    }
}

/// Checks what the rest of the program assumes about a configuration.
fn check(config: &Config, text: &str, overrides: &[String]) {
    assert_eq!(config.me().id, config.node);
    assert!(config.members.is_sorted_by(|a, b| a.id < b.id), "members are unique and sorted by id");
    assert!(config.members.iter().any(|member| member.may_be_master));
    assert!(config.members.iter().all(|member| member.id.0 != 0 && !member.name.is_empty()));
    assert!(config.keep_generations > 0 && config.limits.clients.clients_max > 0);
    assert!(!config.cluster.is_empty() && !config.data.is_empty());
    let addresses = [&config.listen.peer, &config.listen.http];
    let members = config.members.iter().flat_map(|it| [&it.peer, &it.http]);
    let clients = config.listen.durus.iter().filter_map(|address| match address {
        DurusAddress::Tcp(address) => Some(address),
        DurusAddress::Path(path) => {
            assert!(path.is_absolute(), "{path:?}");
            None
        }
        DurusAddress::Abstract(name) => {
            assert!(!name.is_empty());
            None
        }
    });
    assert!(!config.listen.durus.is_empty() || !config.listeners.is_empty());
    for address in members.chain(addresses).chain(clients) {
        let (host, port) = address.rsplit_once(':').expect("HOST:PORT");
        assert!(!host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0), "{address:?}");
    }
    let raw = RawConfig::parse(text, "fuzzed.toml", overrides)
        .expect("parse a text that was parsed before");
    let again = Config::parse(&raw.to_toml(), "written", &[]);
    assert_eq!(&again.expect("parse what `to_toml` has written"), config);
}

/// An error must tell the author of the file where it is.
fn check_error(error: &ConfigError, overrides: &[String]) {
    let said = error.to_string();
    match error {
        ConfigError::Invalid { key, why } => {
            assert!(!key.is_empty() && !why.is_empty(), "{said}");
            assert!(said.starts_with(&quoted_start(key)), "{said}");
        }
        ConfigError::Override { given, why } => {
            assert!(overrides.contains(given) && !why.is_empty(), "{said}");
            assert!(said.starts_with(&format!("--set {}", quoted_start(given))), "{said}");
            assert!(said.ends_with(why.as_str()), "{said}");
        }
        ConfigError::Syntax { origin, message } => {
            assert!(origin.starts_with("fuzzed.toml"), "{said}");
            // Either a line of the text, or, for an override, the name of the key.
            let place = message.contains("line ") || message.contains('`');
            assert!(place, "the error names no place: {said}");
        }
        ConfigError::Read { .. } => panic!("unexpected error, since no file was read: {said}"),
    }
}

/// The part of a key or an override that a message must quote. It may leave out later lines and the rest of a long one.
fn quoted_start(text: &str) -> String {
    text.lines().take(1).flat_map(str::chars).take(QUOTED_CHARS_MIN).collect()
}
