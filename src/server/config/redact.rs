//! The configuration as it may be shown to others (`ctl support`).

use toml::{Table, Value};

/// Tables and keys whose values are never secret. Commands and URLs may contain passwords, and so may whatever is added later.
const PUBLIC: [&str; 20] = [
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
    "role",
    "timing",
    "tls",
];
/// The keys of this table are names that users choose, which may equal a public key.
const HOOKS: &str = "hook";
const LEFT_OUT: &str = "(left out)";

/// The text of a configuration and its `--set` arguments, without comments and without values that may be secret.
pub fn redacted(text: &str, overrides: &[String]) -> String {
    let mut table: Table = text.parse().unwrap_or_default();
    redact_table(&mut table, &PUBLIC);
    let line = |(key, value): (&str, &str)| {
        let is_public = key
            .split('.')
            .take_while(|part| part.trim() != HOOKS)
            .any(|part| PUBLIC.contains(&part));
        format!("# --set {key}={}\n", if is_public { value } else { LEFT_OUT })
    };
    overrides
        .iter()
        .filter_map(|it| it.split_once('='))
        .map(line)
        .chain([table.to_string()])
        .collect()
}

fn redact_table(table: &mut Table, public: &[&str]) {
    for (key, value) in table.iter_mut().filter(|(key, _)| !public.contains(&key.as_str())) {
        redact(value, if key == HOOKS { &[] } else { public });
    }
}

fn redact(value: &mut Value, public: &[&str]) {
    match value {
        Value::String(text) => *text = LEFT_OUT.into(),
        Value::Array(values) => values.iter_mut().for_each(|it| redact(it, public)),
        Value::Table(table) => redact_table(table, public),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn comments_commands_and_urls_are_left_out() {
        let text = "cluster = 'shop' # secret\n[hook.member]\nurl = 'https://secret'\ncommand = ['curl', 'secret']\n";
        let shown = super::redacted(text, &["node=n2".into(), "log.otlp=secret".into()]);
        assert!(
            !shown.contains("secret") && shown.contains("shop") && shown.contains("node=n2"),
            "{shown}"
        );
    }
}
