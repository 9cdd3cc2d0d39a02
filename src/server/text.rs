//! Turns the bytes of a file that a person has saved into text.

/// The text of a file.
pub struct Decoded {
    /// Without its byte order mark. Bytes that are not text have become U+FFFD.
    pub text: String,
    pub has_errors: bool,
}

/// Reads UTF-8, or what a byte order mark names.
pub fn decode(bytes: &[u8]) -> Decoded {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    Decoded { text: text.into_owned(), has_errors }
}

/// The ways in which editors save `text`.
#[cfg(test)]
pub(crate) fn as_saved(text: &str) -> [Vec<u8>; 4] {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
    [text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
}
