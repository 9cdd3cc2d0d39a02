//! Shows a pickle as text, without running anything that it names.
//!
//! Python's own unpickler imports modules and calls functions. So it is unsafe for untrusted data, and fails where the
//! application's code is missing. This one only produces text: values appear as Python writes them, objects of other
//! modules as `module.Class(...)`, and references to other objects of the database as `<oid 12 module.Class>`.
//!
//! The opcodes are those of Python's `pickletools`, protocols 0 to 5.

use std::collections::BTreeMap;
use std::fmt::Write;

/// Values nested deeper than this are shown as dots.
const NESTING_DEPTH_MAX: usize = 50;
/// Longer texts are cut. (A few bytes that refer to each other can stand for an endless text.)
const TEXT_BYTES_MAX: usize = 4 << 20;

/// The index of a value in the reader. References to one value have the same index, so later additions appear in all of
/// them.
pub(crate) type Id = usize;

enum Value {
    /// A number or the name of an import, as Python writes it.
    Plain(String),
    /// UTF-8; or a string of Python 2, which can be text or bytes.
    Text(Vec<u8>),
    Bytes(Vec<u8>),
    List(Vec<Id>),
    Tuple(Vec<Id>),
    Set(Vec<Id>),
    Dict(Vec<(Id, Id)>),
    /// The call of `callable` that would create the object, and the states that would be set.
    Object {
        callable: Id,
        with: Vec<Id>,
        states: Vec<Id>,
    },
    /// Another object of the database.
    Reference {
        oid: u64,
        class: Id,
    },
}

/// Reads successive pickles that share their memo, as in a record of Durus.
#[derive(Default)]
pub struct Reader {
    values: Vec<Value>,
    memo: BTreeMap<u64, Id>,
    /// None stands for a mark.
    stack: Vec<Option<Id>>,
    has_invalid_utf8: bool,
}

/// The remaining bytes, which are read from the front.
struct ByteCursor<'a>(&'a [u8]);

impl<'a> ByteCursor<'a> {
    fn read_bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    fn read_le(&mut self, len: usize) -> Option<u64> {
        Some(self.read_bytes(len)?.iter().rev().fold(0, |n, byte| n << 8 | u64::from(*byte)))
    }

    /// Reads bytes that are preceded by their length, which has `width` bytes.
    fn read_length_prefixed(&mut self, width: usize) -> Option<&'a [u8]> {
        let len = self.read_le(width)?;
        self.read_bytes(usize::try_from(len).ok()?)
    }

    fn read_line(&mut self) -> Option<String> {
        let end = self.0.iter().position(|byte| *byte == b'\n')?;
        let line = String::from_utf8_lossy(self.read_bytes(end)?).into_owned();
        self.read_bytes(1)?;
        Some(line)
    }
}

impl Reader {
    /// Reads the pickle at the beginning of `bytes`. Also returns what follows it. None if it is damaged or of an
    /// unknown kind.
    pub fn read<'a>(&mut self, bytes: &'a [u8]) -> Option<(Id, &'a [u8])> {
        let mut input = ByteCursor(bytes);
        self.stack.clear();
        loop {
            match input.read_bytes(1)?[0] {
                b'.' => return Some((self.pop()?, input.0)),
                opcode => self.execute_opcode(opcode, &mut input)?,
            }
        }
    }

    fn execute_opcode(&mut self, opcode: u8, input: &mut ByteCursor<'_>) -> Option<()> {
        let value = match opcode {
            // protocol, frame
            0x80 => return input.read_bytes(1).map(drop),
            0x95 => return input.read_bytes(8).map(drop),
            b'(' => {
                self.stack.push(None);
                return Some(());
            }
            b'0' => return self.stack.pop().map(drop),
            b'1' => return self.pop_to_mark().map(drop),
            b'2' => return self.push(self.top()?),
            b'a' => {
                let value = self.pop()?;
                return self.append_to_top(vec![value]);
            }
            b'e' | 0x90 => {
                let values = self.pop_to_mark()?;
                return self.append_to_top(values);
            }
            b's' => {
                let value = self.pop()?;
                let key = self.pop()?;
                return self.set_items_on_top(vec![(key, value)]);
            }
            b'u' => {
                let values = self.pop_to_mark()?;
                return self.set_items_on_top(into_key_value_pairs(values));
            }
            b'b' => {
                let state = self.pop()?;
                return self.add_state_to_top(state);
            }
            b'Q' => {
                let id = self.pop()?;
                match self.parse_durus_reference(id) {
                    Some(reference) => reference,
                    None => return self.push(id),
                }
            }
            b'P' => Value::Plain(format!("<reference {}>", input.read_line()?)),
            b'p' | b'q' | b'r' | 0x94 => {
                let place = match opcode {
                    b'p' => input.read_line()?.parse().ok()?,
                    b'q' => input.read_le(1)?,
                    b'r' => input.read_le(4)?,
                    _ => self.memo.len() as u64,
                };
                let top = self.top()?;
                self.memo.insert(place, top);
                return Some(());
            }
            b'g' | b'h' | b'j' => {
                let place = match opcode {
                    b'g' => input.read_line()?.parse().ok()?,
                    b'h' => input.read_le(1)?,
                    _ => input.read_le(4)?,
                };
                return self.push(*self.memo.get(&place)?);
            }
            b'R' | b'o' | b'i' | 0x81 | 0x92 => self.read_object(opcode, input)?,
            _ => self.read_value(opcode, input)?,
        };
        let id = self.store_value(value);
        self.push(id)
    }

    fn read_value(&mut self, opcode: u8, input: &mut ByteCursor<'_>) -> Option<Value> {
        Some(match opcode {
            b'N' => Value::Plain("None".to_owned()),
            0x88 => Value::Plain("True".to_owned()),
            0x89 => Value::Plain("False".to_owned()),
            b'I' => Value::Plain(match input.read_line()?.as_str() {
                "00" => "False".to_owned(),
                "01" => "True".to_owned(),
                number => number.to_owned(),
            }),
            b'F' => Value::Plain(input.read_line()?),
            b'L' => Value::Plain(input.read_line()?.trim_end_matches('L').to_owned()),
            b'K' => Value::Plain(input.read_le(1)?.to_string()),
            b'M' => Value::Plain(input.read_le(2)?.to_string()),
            b'J' => Value::Plain((input.read_le(4)? as u32 as i32).to_string()),
            0x8a => Value::Plain(format_long_integer(input.read_length_prefixed(1)?)),
            0x8b => Value::Plain(format_long_integer(input.read_length_prefixed(4)?)),
            b'G' => Value::Plain(format!("{:?}", f64::from_bits(input.read_le(8)?.swap_bytes()))),
            b'T' => Value::Text(input.read_length_prefixed(4)?.to_vec()),
            b'U' => Value::Text(input.read_length_prefixed(1)?.to_vec()),
            b'X' => self.checked_text_value(input.read_length_prefixed(4)?),
            0x8c => self.checked_text_value(input.read_length_prefixed(1)?),
            0x8d => self.checked_text_value(input.read_length_prefixed(8)?),
            b'V' => Value::Text(input.read_line()?.into_bytes()),
            b'S' => Value::Plain(input.read_line()?),
            b'C' => Value::Bytes(input.read_length_prefixed(1)?.to_vec()),
            b'B' => Value::Bytes(input.read_length_prefixed(4)?.to_vec()),
            0x8e | 0x96 => Value::Bytes(input.read_length_prefixed(8)?.to_vec()),
            b'c' => Value::Plain(format!("{}.{}", input.read_line()?, input.read_line()?)),
            0x93 => {
                let name = self.pop()?;
                let module = self.pop()?;
                let word = |id| self.format_value(id).trim_matches('\'').to_owned();
                Value::Plain(format!("{}.{}", word(module), word(name)))
            }
            b']' => Value::List(Vec::new()),
            b')' => Value::Tuple(Vec::new()),
            b'}' => Value::Dict(Vec::new()),
            0x8f => Value::Set(Vec::new()),
            b'l' => Value::List(self.pop_to_mark()?),
            b't' => Value::Tuple(self.pop_to_mark()?),
            0x91 => Value::Set(self.pop_to_mark()?),
            b'd' => Value::Dict(into_key_value_pairs(self.pop_to_mark()?)),
            0x85..=0x87 => {
                let mut values = Vec::new();
                for _ in 0x84..opcode {
                    values.insert(0, self.pop()?);
                }
                Value::Tuple(values)
            }
            _ => return None,
        })
    }

    fn read_object(&mut self, opcode: u8, input: &mut ByteCursor<'_>) -> Option<Value> {
        Some(match opcode {
            b'R' | 0x81 => {
                let with = self.pop()?;
                let made_by = self.pop()?;
                self.value_of_call(made_by, with)
            }
            0x92 => {
                let named = self.pop()?;
                let with = self.pop()?;
                let made_by = self.pop()?;
                Value::Object { callable: made_by, with: vec![with, named], states: Vec::new() }
            }
            b'o' => {
                let mut with = self.pop_to_mark()?;
                let made_by = (!with.is_empty()).then(|| with.remove(0))?;
                Value::Object { callable: made_by, with, states: Vec::new() }
            }
            b'i' => {
                let made_by =
                    Value::Plain(format!("{}.{}", input.read_line()?, input.read_line()?));
                let with = self.pop_to_mark()?;
                Value::Object { callable: self.store_value(made_by), with, states: Vec::new() }
            }
            _ => return None,
        })
    }

    fn checked_text_value(&mut self, text: &[u8]) -> Value {
        // Python also writes surrogates, which begin with this byte.
        let error = std::str::from_utf8(text).err();
        self.has_invalid_utf8 |= error.is_some_and(|error| text[error.valid_up_to()] != 0xed);
        Value::Text(text.to_vec())
    }

    /// Whether a text was read that Python would refuse.
    pub(crate) fn has_invalid_utf8(&self) -> bool {
        self.has_invalid_utf8
    }

    /// The oids and classes of all references that were read.
    pub(crate) fn references(&self) -> impl Iterator<Item = (u64, Id)> {
        self.values.iter().filter_map(|value| match value {
            Value::Reference { oid, class } => Some((*oid, *class)),
            _ => None,
        })
    }

    fn store_value(&mut self, value: Value) -> Id {
        self.values.push(value);
        self.values.len() - 1
    }

    fn push(&mut self, id: Id) -> Option<()> {
        self.stack.push(Some(id));
        Some(())
    }

    fn pop(&mut self) -> Option<Id> {
        self.stack.pop()?
    }

    fn top(&self) -> Option<Id> {
        *self.stack.last()?
    }

    /// Removes and returns the values above the last mark, and removes the mark.
    fn pop_to_mark(&mut self) -> Option<Vec<Id>> {
        let mark = self.stack.iter().rposition(Option::is_none)?;
        let values = self.stack.drain(mark + 1..).flatten().collect();
        self.stack.pop();
        Some(values)
    }

    fn append_to_top(&mut self, values: Vec<Id>) -> Option<()> {
        let top = self.top()?;
        match &mut self.values[top] {
            Value::List(items) | Value::Set(items) => items.extend(values),
            Value::Object { with, .. } => with.extend(values),
            _ => return None,
        }
        Some(())
    }

    fn set_items_on_top(&mut self, values: Vec<(Id, Id)>) -> Option<()> {
        let top = self.top()?;
        if let Value::Dict(items) = &mut self.values[top] {
            items.extend(values);
            return Some(());
        }
        let state = self.store_value(Value::Dict(values));
        self.add_state_to_top(state)
    }

    fn add_state_to_top(&mut self, state: Id) -> Option<()> {
        let top = self.top()?;
        let Value::Object { states, .. } = &mut self.values[top] else { return None };
        states.push(state);
        Some(())
    }

    fn value_of_call(&self, callable: Id, with: Id) -> Value {
        let with = match &self.values[with] {
            Value::Tuple(values) => values.clone(),
            _ => vec![with],
        };
        match self.bytes_from_codecs_call(callable, &with) {
            Some(bytes) => Value::Bytes(bytes),
            None => Value::Object { callable, with, states: Vec::new() },
        }
    }

    /// Protocol 2 has no bytes: Python 3 writes a text and a call that converts it to bytes.
    fn bytes_from_codecs_call(&self, made_by: Id, with: &[Id]) -> Option<Vec<u8>> {
        let Value::Plain(name) = &self.values[made_by] else { return None };
        let Value::Text(text) = &self.values[*with.first()?] else { return None };
        if name != "_codecs.encode" {
            return None;
        }
        let text = std::str::from_utf8(text).ok()?;
        text.chars().map(|c| u8::try_from(u32::from(c)).ok()).collect()
    }

    /// Durus refers to an object by its oid (8 bytes) and its class.
    fn parse_durus_reference(&self, id: Id) -> Option<Value> {
        let Value::Tuple(parts) = &self.values[id] else { return None };
        let [oid, class] = parts[..] else { return None };
        let (Value::Text(oid) | Value::Bytes(oid)) = &self.values[oid] else { return None };
        let oid = <[u8; 8]>::try_from(&oid[..]).ok()?;
        Some(Value::Reference { oid: u64::from_be_bytes(oid), class })
    }

    // ---- as text ----

    /// The value on one line.
    pub(crate) fn format_value(&self, id: Id) -> String {
        let mut text = String::new();
        self.write_value(id, &mut text, 0);
        text
    }

    /// One line for each entry of a container; otherwise a single line.
    pub fn format_entries(&self, id: Id) -> Vec<String> {
        let text = |id: &Id| self.format_value(*id);
        let unquoted = |id: &Id| text(id).trim_matches('\'').to_owned();
        if let Value::Dict(items) = &self.values[id] {
            // A PersistentDict or PersistentList has all its content in one attribute.
            if let [(name, held)] = &items[..] {
                let name = unquoted(name);
                match &self.values[*held] {
                    Value::Dict(held) if !held.is_empty() => {
                        let line = |(key, value): &(Id, Id)| {
                            format!("{name}[{}]: {}", text(key), text(value))
                        };
                        return held.iter().map(line).collect();
                    }
                    Value::List(held) if !held.is_empty() => {
                        let line = |(at, value)| format!("{name}[{at}]: {}", text(value));
                        return held.iter().enumerate().map(line).collect();
                    }
                    _ => {}
                }
            }
            if !items.is_empty() {
                let line = |(key, value): &(Id, Id)| format!("{}: {}", unquoted(key), text(value));
                return items.iter().map(line).collect();
            }
        }
        vec![self.format_value(id)]
    }

    fn write_value(&self, id: Id, out: &mut String, depth: usize) {
        if depth > NESTING_DEPTH_MAX || out.len() > TEXT_BYTES_MAX {
            return out.push_str("...");
        }
        let list = |out: &mut String, values: &[Id], open: &str, close: &str| {
            out.push_str(open);
            for (nth, value) in values.iter().enumerate() {
                out.push_str(if nth == 0 { "" } else { ", " });
                self.write_value(*value, out, depth + 1);
                if out.len() > TEXT_BYTES_MAX {
                    break;
                }
            }
            out.push_str(close);
        };
        match &self.values[id] {
            Value::Plain(text) => out.push_str(text),
            Value::Text(raw) => out.push_str(&format_python_str(raw)),
            Value::Bytes(raw) => out.push_str(&format_python_bytes(raw)),
            Value::List(values) => list(out, values, "[", "]"),
            Value::Tuple(values) if values.len() == 1 => list(out, values, "(", ",)"),
            Value::Tuple(values) => list(out, values, "(", ")"),
            Value::Set(values) => list(out, values, "{", "}"),
            Value::Dict(items) => {
                out.push('{');
                for (nth, (key, value)) in items.iter().enumerate() {
                    out.push_str(if nth == 0 { "" } else { ", " });
                    self.write_value(*key, out, depth + 1);
                    out.push_str(": ");
                    self.write_value(*value, out, depth + 1);
                    if out.len() > TEXT_BYTES_MAX {
                        break;
                    }
                }
                out.push('}');
            }
            Value::Object { callable, with, states } => {
                self.write_value(*callable, out, depth + 1);
                list(out, with, "(", ")");
                for state in states {
                    out.push_str(" with ");
                    self.write_value(*state, out, depth + 1);
                }
            }
            Value::Reference { oid, class } => {
                _ = write!(out, "<oid {oid} ");
                self.write_value(*class, out, depth + 1);
                out.push('>');
            }
        }
    }
}

fn into_key_value_pairs(values: Vec<Id>) -> Vec<(Id, Id)> {
    values.as_chunks().0.iter().map(|&[key, value]| (key, value)).collect()
}

/// An integer of any length: two's complement, little-endian.
fn format_long_integer(bytes: &[u8]) -> String {
    let negative = bytes.last().is_some_and(|byte| byte & 0x80 != 0);
    match bytes.len() {
        0..=16 => {
            let fill = if negative { -1 } else { 0 };
            let number = bytes.iter().rev().fold(fill, |n: i128, byte| n << 8 | i128::from(*byte));
            number.to_string()
        }
        len => format!("<an integer of {len} bytes>"),
    }
}

/// A text as Python writes it. Invalid UTF-8 counts as bytes of Python 2.
fn format_python_str(raw: &[u8]) -> String {
    match std::str::from_utf8(raw) {
        Ok(text) if !text.chars().any(|c| c == '\0') => {
            let mut written = String::from("'");
            for c in text.chars() {
                match c {
                    '\'' | '\\' => written.extend(['\\', c]),
                    '\n' => written.push_str("\\n"),
                    '\t' => written.push_str("\\t"),
                    c if c.is_control() => _ = write!(written, "\\x{:02x}", u32::from(c)),
                    c => written.push(c),
                }
            }
            written.push('\'');
            written
        }
        _ => format_python_bytes(raw),
    }
}

fn format_python_bytes(raw: &[u8]) -> String {
    let mut written = String::from("b'");
    for byte in raw {
        match byte {
            b'\'' | b'\\' => written.extend(['\\', char::from(*byte)]),
            0x20..=0x7e => written.push(char::from(*byte)),
            _ => _ = write!(written, "\\x{byte:02x}"),
        }
    }
    written.push('\'');
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(pickle: &[u8]) -> String {
        let mut reader = Reader::default();
        let (value, rest) = reader.read(pickle).expect("a pickle");
        assert_eq!(rest, b"");
        reader.format_value(value)
    }

    /// Written by Python 3.11: `pickle.dumps(value, protocol)`.
    #[test]
    fn values_look_as_python_writes_them() {
        let dict = b"\x80\x02}q\x00(X\x01\x00\x00\x00aq\x01K\x01X\x01\x00\x00\x00bq\x02\
            ]q\x03(K\x02NG?\xf8\x00\x00\x00\x00\x00\x00eu.";
        assert_eq!(shown(dict), "{'a': 1, 'b': [2, None, 1.5]}");
        assert_eq!(shown(b"\x80\x02J\xff\xff\xff\xff\x85q\x00."), "(-1,)");
        assert_eq!(
            shown(b"\x80\x02\x8a\x09\x00\x00\x00\x00\x00\x00\x00\x00\x01."),
            "18446744073709551616"
        );
        assert_eq!(shown(b"(lp0\nI01\naS'x'\np1\na."), "[True, 'x']");
        let date = b"\x80\x02cdatetime\ndate\nq\x00U\x04\x07\xea\x0c\x14q\x01\x85q\x02Rq\x03.";
        assert_eq!(shown(date), "datetime.date(b'\\x07\\xea\\x0c\\x14')");
    }

    #[test]
    fn references_are_oids_with_their_class() {
        let state = b"\x80\x02}q\x01X\x04\x00\x00\x00dataq\x02}q\x03X\x01\x00\x00\x00kq\x04\
            U\x08\x00\x00\x00\x00\x00\x00\x00\x0cq\x05cdurus.persistent_dict\nPersistentDict\nq\x06\x86q\x07Qss.";
        assert_eq!(shown(state), "{'data': {'k': <oid 12 durus.persistent_dict.PersistentDict>}}");
        // The same kind of oid as Python 3 writes it.
        let oid =
            b"\x80\x02c_codecs\nencode\nX\x09\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\xc3\xa9\
            X\x06\x00\x00\x00latin1\x86Rcm\nC\n\x86Q.";
        assert_eq!(shown(oid), "<oid 233 m.C>");
    }

    #[test]
    fn invalid_pickles_are_refused_and_harmless() {
        for bytes in
            [&b""[..], b"\x80", b"(", b".", b"}s.", b"h\x07.", b"X\xff\xff\xff\xffab.", b"\xff."]
        {
            assert!(Reader::default().read(bytes).is_none(), "{bytes:?}");
        }
        let deep = [&b"\x80\x02"[..], &[b']'; 5000], &[b'a'; 4999], b"."].concat();
        assert!(shown(&deep).contains("..."));
        // A list that contains itself, and one that doubles with every few bytes.
        assert!(shown(b"]q\x00h\x00a.").contains("..."));
        let mut laughs = b"]q\x00(K\x01K\x02e".to_vec();
        for _ in 0..40 {
            laughs.extend_from_slice(b"q\x000](h\x00h\x00e");
        }
        laughs.push(b'.');
        assert!(shown(&laughs).len() < TEXT_BYTES_MAX + 1000);
    }

    #[test]
    fn later_additions_appear_in_all_references() {
        assert_eq!(shown(b"(]q\x00h\x00K\x01a0h\x00t."), "([1], [1])");
    }
}
