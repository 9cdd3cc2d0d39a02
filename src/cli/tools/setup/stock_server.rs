//! The command with which a stock Durus server takes the place of a node.

use std::path::Path;

use packmaster_core::admin::render::shell::quoted;
use packmaster_server::config::{RawConfig, host_and_port};
use packmaster_server::enrolment::address::LOOPBACK;

/// The command, followed by a line for each thing that the node did and the stock server cannot do.
pub(super) fn command_with_notes(file: &Path, raw: &RawConfig) -> String {
    let member =
        raw.member.iter().find(|member| member.name == raw.node).map(|member| member.durus.clone());
    let addresses = raw.listen.durus.as_ref().map_or(Vec::from_iter(member), |all| all.0.clone());
    let mut options = vec![("file", Some(file.to_string_lossy().into_owned()))];
    let mut notes = String::new();
    match addresses.first() {
        Some(socket) if socket.starts_with(['/', '@']) => {
            let unix = raw.listen.unix.clone().unwrap_or_default();
            // Stock Durus reads this number as decimal.
            let umask = unix
                .umask
                .and_then(|octal| u32::from_str_radix(&octal, 8).ok())
                .map(|mask| mask.to_string());
            options.extend([
                ("address", Some(socket.clone())),
                ("owner", unix.owner),
                ("group", unix.group),
                ("umask", umask),
            ]);
        }
        Some(address) if let Some((host, port)) = host_and_port(address) => {
            let host = host.trim_matches(['[', ']']);
            let has_rules = raw.listen.allow.as_ref().is_some_and(|allow| allow.durus.is_some())
                || raw.listener.iter().any(|listener| listener.address == *address);
            if host != LOOPBACK && has_rules {
                notes += &format!(
                    "\nThat server listens only on loopback, since it would admit clients that the node has kept out. \
                     Behind a firewall, add --host {}",
                    quoted(host)
                );
            }
            options.extend([
                ("host", (host != LOOPBACK && !has_rules).then(|| host.to_owned())),
                ("port", Some(port.to_string())),
            ]);
        }
        _ => {}
    }
    let all = addresses.iter().chain(raw.listener.iter().map(|listener| &listener.address));
    for other in all.filter(|address| Some(*address) != addresses.first()) {
        notes += &format!("\nA stock server has one address, so it does not listen on {other}.");
    }
    let given = options
        .into_iter()
        .filter_map(|(name, value)| Some(format!(" --{name} {}", quoted(&value?))));
    format!("durus -s{}{notes}", String::from_iter(given))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command_for(listen: &str) -> String {
        let text = format!("cluster = 'c'\nnode = 'n1'\ndata = '/d'\n[listen]\n{listen}");
        command_with_notes("f".as_ref(), &RawConfig::parse(&text, "test", &[]).unwrap())
    }

    #[test]
    fn the_server_listens_where_the_node_did_or_the_notes_say_why_not() {
        assert_eq!(command_for("durus = '127.0.0.1:1'"), "durus -s --file f --port 1");
        assert_eq!(command_for("durus = '0.0.0.0:1'"), "durus -s --file f --host 0.0.0.0 --port 1");
        assert_eq!(
            command_for("durus = '/s'\nunix = { group = 'www', umask = '027' }"),
            "durus -s --file f --address /s --group www --umask 23"
        );
        let guarded = command_for("durus = ['0.0.0.0:1', '@b']\nallow.durus = '10.0.0.0/8'");
        assert!(guarded.starts_with("durus -s --file f --port 1\n"), "{guarded}");
        assert!(
            guarded.contains("add --host 0.0.0.0") && guarded.contains("not listen on @b"),
            "{guarded}"
        );
    }
}
