//! The configuration as it may be shown to others (`ctl support`).

use toml::{Table, Value};

/// Tables and keys whose values are never secret. Commands and URLs may contain passwords, and so may whatever is added later.
const PUBLIC: [&str; 19] = [
    "advertise",
    "cluster",
    "ctl",
    "data",
    "durability",
    "file",
    "format",
    "http",
    "import",
    "join",
    "keep_generations",
    "level",
    "limits",
    "listen",
    "listener",
    "member",
    "node",
    "timing",
    "tls",
];
const LEFT_OUT: &str = "(left out)";

/// The text of a configuration and its `--set` arguments, without comments and without values that may be secret.
pub fn redacted(text: &str, overrides: &[String]) -> String {
    let mut table: Table = text.parse().unwrap_or_default();
    redact_table(&mut table);
    let line = |(key, value): (&str, &str)| {
        let is_public = key.split('.').any(|part| PUBLIC.contains(&part));
        format!("# --set {key}={}\n", if is_public { value } else { LEFT_OUT })
    };
    overrides
        .iter()
        .filter_map(|it| it.split_once('='))
        .map(line)
        .chain([table.to_string()])
        .collect()
}

fn redact_table(table: &mut Table) {
    table
        .iter_mut()
        .filter(|(key, _)| !PUBLIC.contains(&key.as_str()))
        .for_each(|(_, value)| redact(value));
}

fn redact(value: &mut Value) {
    match value {
        Value::String(text) => *text = LEFT_OUT.into(),
        Value::Array(values) => values.iter_mut().for_each(redact),
        Value::Table(table) => redact_table(table),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn comments_commands_and_urls_are_left_out() {
        let text = "cluster = 'shop' # secret\n[[hook]]\nurl = 'https://secret'\ncommand = ['curl', 'secret']\n";
        let shown = super::redacted(text, &["node=n2".into(), "log.otlp=secret".into()]);
        assert!(
            !shown.contains("secret") && shown.contains("shop") && shown.contains("node=n2"),
            "{shown}"
        );
    }
}
