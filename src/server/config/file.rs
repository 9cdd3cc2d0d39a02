//! Reads a configuration file.

use std::io::{self, Read};
use std::path::Path;

use toml::{Table, Value};

use super::{ConfigError, peer_addresses, raw};
use crate::text::{self, Decoded};

/// The size limit of a configuration file, far more than seven members need.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads the text of a configuration file.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    let failed = |source| ConfigError::Read { path: path.to_owned(), source };
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(failed)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let why = "it is larger than 1 MiB, the limit for a configuration file";
        return Err(failed(io::Error::other(why)));
    }
    let Decoded { text, has_errors } = text::decode(&bytes);
    if has_errors {
        return Err(failed(io::Error::other("it is not UTF-8 text: save it as UTF-8")));
    }
    Ok(text)
}

/// The addresses at which `ctl` reaches this node's cluster: the node's socket if it exists, then the peer addresses,
/// the node's own first. Keys may be missing from the file, since `--set` can give them.
pub fn addresses_in(path: &Path) -> Result<Vec<String>, ConfigError> {
    let table: Table = raw::parse(&read(path)?, &path.display().to_string(), &[])?;
    let text = |value: Option<&Value>| value.and_then(Value::as_str).map(str::to_owned);
    let within = |outer: &str, key: &str| text(table.get(outer).and_then(|inner| inner.get(key)));
    let mut members = table.get("member").and_then(Value::as_array).cloned().unwrap_or_default();
    members.sort_by_key(|member| member.get("name") != table.get("node"));
    let mut lists = Vec::from_iter(members.iter().filter_map(|member| text(member.get("peer"))));
    if let Some(join) = table.get("join") {
        let own = within("listen", "peer")
            .map(|own| own.replace("0.0.0.0:", "127.0.0.1:").replace("[::]:", "[::1]:"));
        let listed = join.as_array().map_or(std::slice::from_ref(join), Vec::as_slice);
        lists.extend(own.into_iter().chain(listed.iter().filter_map(|entry| text(Some(entry)))));
    }
    if lists.is_empty() {
        let why =
            format!("{} has no peer address: name the configuration of a node", path.display());
        return Err(ConfigError::Invalid { key: "--config".into(), why });
    }
    let in_data = || Some(format!("{}/ctl.sock", text(table.get("data"))?));
    let socket = within("ctl", "socket").or_else(in_data);
    let socket = socket.and_then(|socket| std::fs::canonicalize(socket).ok());
    let socket = socket.map(|socket| socket.display().to_string());
    Ok(socket.into_iter().chain(peer_addresses(&lists)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &[u8]) -> Result<Vec<String>, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        addresses_in(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn ctl_asks_the_node_of_the_file_first() {
        let members = "node = 'b'\n[[member]]\nname = 'a'\npeer = 'a'\n[[member]]\nname = 'b'\npeer = 'b:1'\n";
        for saved in text::as_saved(members) {
            assert_eq!(of(&saved).unwrap(), ["b:1", "a:3972"]);
        }
        assert_eq!(
            of(b"join = 'a, b,'\nlisten.peer = '0.0.0.0:1'").unwrap(),
            ["127.0.0.1:1", "a:3972", "b:3972"]
        );
        assert!(of(b"cluster = 'shop'").unwrap_err().contains("has no peer address"));
    }

    #[test]
    fn a_file_that_is_no_configuration_gets_a_short_message() {
        assert!(
            read(Path::new("/dev/zero")).unwrap_err().to_string().contains("larger than 1 MiB")
        );
        assert!(of(b"cluster = 'caf\xe9'").unwrap_err().contains("UTF-8"));
        let said = of(format!("x = {}", "y".repeat(900_000)).as_bytes()).unwrap_err();
        assert!(said.contains("line 1") && said.len() < 4000, "{}", said.len());
    }
}
