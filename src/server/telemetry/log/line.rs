//! One line of the log, as `deploy/monitoring/log.schema.json` defines it.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use slog::{KV, Key, OwnedKVList, Record};
use time::OffsetDateTime;
use time::macros::format_description;

use super::rooms;
use crate::terminal::escaped;

/// One line of the log. Later releases may add fields, but must not change existing ones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Line {
    /// RFC 3339 with a fixed length, so that lines can be sorted as text.
    pub ts: String,
    pub level: String,
    pub node: String,
    pub room: String,
    pub msg: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suppressed: Option<u64>,
    pub fields: Map<String, Value>,
}

impl Line {
    pub(super) fn new(node: &str, record: &Record<'_>, values: &OwnedKVList) -> Line {
        let mut fields = LogFields::default();
        // `LogFields` does not fail.
        let _ = values.serialize(record, &mut fields);
        let _ = record.kv().serialize(record, &mut fields);
        let LogFields(mut fields) = fields;
        let form = format_description!(
            "[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z"
        );
        Line {
            ts: OffsetDateTime::now_utc().format(form).unwrap_or_default(),
            level: rooms::level_name(record.level()).to_owned(),
            node: node.to_owned(),
            room: rooms::component_of_module(record.module()).to_owned(),
            msg: record.msg().to_string(),
            trace: fields.remove("trace").and_then(|id| id.as_str().map(str::to_owned)),
            suppressed: fields.remove("suppressed").and_then(|count| count.as_u64()),
            fields,
        }
    }

    pub fn json(&self) -> String {
        escaped(&serde_json::to_string(self).expect("a line is always representable"), &[])
            .into_owned()
    }

    /// The message with its fields, not escaped.
    pub(super) fn message_with_fields(&self) -> String {
        let mut text = self.msg.clone();
        for (key, value) in &self.fields {
            text += &match value {
                Value::String(word) if !word.contains(' ') => format!(" {key}={word}"),
                other => format!(" {key}={other}"),
            };
        }
        text.extend(self.trace.iter().map(|id| format!(" trace={id}")));
        text.extend(self.suppressed.map(|count| format!(" suppressed={count}")));
        text
    }

    /// The level and the message with its fields, for a person at a terminal. The field `why` comes last and has no
    /// quotes, because it may end in a command that the person pastes.
    pub(super) fn brief_text(&self) -> String {
        let mut rest = self.clone();
        let why = match rest.fields.remove("why") {
            Some(Value::String(why)) => format!(": {why}"),
            Some(other) => format!(": {other}"),
            None => String::new(),
        };
        escaped(&format!("{}: {}{why}", self.level, rest.message_with_fields()), &[]).into_owned()
    }

    pub(super) fn needs_escaping(&self) -> bool {
        let mut texts = self.fields.values().filter_map(Value::as_str).chain([self.msg.as_str()]);
        texts.any(|text| escaped(text, &[]) != text)
    }
}

/// Formats the line for a terminal.
impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Line { ts, level, node, room, .. } = self;
        let text = format!("{ts:.23}Z {node} {level:<7} {room:<11} {}", self.message_with_fields());
        f.write_str(&escaped(&text, &[]))
    }
}

/// Collects the keys and values of a log record as JSON.
#[derive(Default)]
struct LogFields(Map<String, Value>);

macro_rules! emit_as_they_are {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(&mut self, key: Key, value: $type) -> slog::Result {
            self.0.insert(key.to_string(), value.into());
            Ok(())
        }
    )*};
}

impl slog::Serializer for LogFields {
    emit_as_they_are!(emit_str: &str, emit_bool: bool, emit_f64: f64, emit_usize: usize);
    emit_as_they_are!(emit_u32: u32, emit_u64: u64, emit_i32: i32, emit_i64: i64);

    fn emit_none(&mut self, _: Key) -> slog::Result {
        Ok(())
    }

    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        self.emit_str(key, &value.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_schema_has_all_keys_levels_and_rooms() {
        let schema = include_str!("../../../../deploy/monitoring/log.schema.json");
        let schema: Value = serde_json::from_str(schema).unwrap();
        let keys = |of: &Value| BTreeSet::from_iter(of.as_object().unwrap().keys().cloned());
        let listed = |of: &Value| serde_json::from_value::<BTreeSet<String>>(of.clone()).unwrap();
        let full = Line { trace: Some(String::new()), suppressed: Some(1), ..Line::default() };
        let properties = &schema["properties"];
        assert_eq!(keys(&serde_json::json!(full)), keys(properties));
        assert_eq!(keys(&serde_json::json!(Line::default())), listed(&schema["required"]));
        assert_eq!(properties["level"]["enum"], serde_json::json!(rooms::LEVELS));
        assert_eq!(properties["room"]["enum"], Value::from_iter(rooms::component_names()));
    }

    #[test]
    fn advice_can_be_pasted_from_a_terminal() {
        let fields = serde_json::json!({ "why": r#"run: cp 'a "b"' c"#, "worker": "disk 1" });
        let fields = fields.as_object().unwrap().clone();
        let line =
            Line { level: "error".into(), msg: "cannot start".into(), fields, ..Line::default() };
        assert_eq!(line.brief_text(), r#"error: cannot start worker="disk 1": run: cp 'a "b"' c"#);
    }

    #[test]
    fn a_client_cannot_write_to_the_terminal() {
        let line = Line { msg: "a\x1b[2J\nb".into(), ..Line::default() };
        assert!(line.to_string().ends_with(r"a\u001b[2J\u000ab"), "{line}");
        let line =
            Line { fields: Map::from_iter([("why".into(), line.msg.into())]), ..Line::default() };
        assert!(line.brief_text().ends_with(r"a\u001b[2J\u000ab"), "{line}");
    }
}
