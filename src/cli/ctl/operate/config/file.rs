//! The settings of a cluster as a TOML file.

use std::path::Path;

use packmaster_core::admin::listings::config::{ConfigListing, Setting};
use packmaster_proto::admin::ConfigSet;
use packmaster_server::config::file;
use toml::{Table, Value};

use crate::client::{Failure, refused};

pub(super) fn to_toml(listing: &ConfigListing) -> String {
    let line = |setting: &Setting| {
        let text = setting.typed_value();
        let number = text.parse().ok().filter(|_| setting.kind == "number");
        format!("{} = {}", setting.name, number.map_or(Value::String(text), Value::Integer))
    };
    Vec::from_iter(listing.settings.iter().map(line)).join("\n")
}

pub(super) fn read(path: &Path) -> Result<Vec<ConfigSet>, Failure> {
    let source = if path == "-" { Path::new("/dev/stdin") } else { path };
    let settings = parse(&file::read(source).map_err(refused)?);
    settings.map_err(|why| refused(format!("{}: {}", path.display(), why.trim_end())))
}

fn parse(text: &str) -> Result<Vec<ConfigSet>, String> {
    let table: Table = text.parse().map_err(|why: toml::de::Error| why.to_string())?;
    let mut settings = Vec::new();
    flatten("", table, &mut settings)?;
    // The command that was to write the file may have failed.
    if settings.is_empty() { Err("it names no setting".to_owned()) } else { Ok(settings) }
}

fn flatten(prefix: &str, table: Table, settings: &mut Vec<ConfigSet>) -> Result<(), String> {
    for (key, value) in table {
        let name = format!("{prefix}{key}");
        if let Value::Table(inner) = value {
            flatten(&format!("{name}."), inner, settings)?;
        } else {
            let value = as_typed(&value).ok_or(format!("{name:?} needs a text or a number"))?;
            settings.push(ConfigSet { name, value });
        }
    }
    Ok(())
}

/// The value as `ctl config set` takes it.
fn as_typed(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(_) | Value::Float(_) => Some(value.to_string()),
        Value::Boolean(is_on) => Some(if *is_on { "on" } else { "off" }.to_owned()),
        Value::Array(items) => {
            Some(items.iter().map(as_typed).collect::<Option<Vec<_>>>()?.join(","))
        }
        Value::Datetime(_) | Value::Table(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::listings::config::show;
    use packmaster_core::control::State;

    use super::*;

    #[test]
    fn the_printed_file_has_every_setting_and_changes_none() {
        let listing = show("c", &State::default(), 1);
        let settings = parse(&to_toml(&listing)).unwrap();
        assert_eq!(settings.len(), listing.settings.len());
        assert_eq!(listing.differences(&settings), Ok(Vec::new()));
    }

    #[test]
    fn every_spelling_of_a_name_and_a_value_is_read() {
        let text = "'keep.age' = '1h'\r\n[pack]\nbuilders = 2\nhours = ['1-2', '5-6']\non_low_space = true";
        let lines =
            parse(text).unwrap().into_iter().map(|set| format!("{}={}", set.name, set.value));
        let wanted =
            ["keep.age=1h", "pack.builders=2", "pack.hours=1-2,5-6", "pack.on_low_space=on"];
        assert_eq!(Vec::from_iter(lines), wanted);
        for (text, why) in
            [("# none", "no setting"), ("a = 1979-05-27", "a text"), ("a = 1G", "line 1")]
        {
            assert!(parse(text).unwrap_err().contains(why), "{text}");
        }
    }
}
