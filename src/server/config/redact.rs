//! The configuration as it may be shown to others (`ctl support`).

use packmaster_core::admin::render::secrets::{
    HOOK_TABLE_NAME, LEFT_OUT, NON_SECRET_KEYS, redact_set_argument,
};
use toml::{Table, Value};

/// The text of a configuration and its `--set` arguments, without comments and without values that may be secret.
pub(crate) fn redacted(text: &str, overrides: &[String]) -> String {
    let mut table: Table = text.parse().unwrap_or_default();
    redact_table(&mut table, &NON_SECRET_KEYS);
    let settings = overrides.iter().filter(|given| given.contains('='));
    let lines = settings.map(|given| format!("# --set {}\n", redact_set_argument(given)));
    lines.chain([table.to_string()]).collect()
}

fn redact_table(table: &mut Table, public: &[&str]) {
    for (key, value) in table.iter_mut().filter(|(key, _)| !public.contains(&key.as_str())) {
        redact(value, if key == HOOK_TABLE_NAME { &[] } else { public });
    }
}

fn redact(value: &mut Value, public: &[&str]) {
    match value {
        Value::String(text) => *text = LEFT_OUT.into(),
        Value::Array(values) => values.iter_mut().for_each(|item| redact(item, public)),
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
