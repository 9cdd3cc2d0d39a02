//! Reads the requests of S3 clients.

use std::io::BufRead;

use super::BUCKET;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    /// One page of ListObjectsV2.
    List,
    Get,
    Head,
    Put,
    Delete,
    /// Such as the removal of several objects at once.
    Unsupported,
}

#[derive(Debug)]
pub struct Request {
    pub verb: Verb,
    /// The key of the object; empty for a listing.
    pub key: String,
    query: String,
    /// Names in lower case, and values.
    headers: Vec<(String, String)>,
}

impl Request {
    /// The next request and its body. None at the end of the connection.
    pub(super) fn read(reader: &mut impl BufRead) -> Option<(Request, Vec<u8>)> {
        let mut lines = reader.lines().map_while(Result::ok);
        let first = lines.next()?;
        let mut headers = Vec::new();
        while let Some((name, value)) = lines.next()?.split_once(':') {
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        let mut words = first.split(' ');
        let (method, target) = (words.next()?, words.next()?);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let key = path.strip_prefix('/')?.strip_prefix(BUCKET)?;
        let key = percent_decode(key.strip_prefix('/').unwrap_or(key));
        let verb = match (method, key.is_empty()) {
            ("GET", true) => Verb::List,
            ("GET", false) => Verb::Get,
            ("HEAD", false) => Verb::Head,
            ("PUT", false) => Verb::Put,
            ("DELETE", false) => Verb::Delete,
            _ => Verb::Unsupported,
        };
        let request = Request { verb, key, query: query.to_owned(), headers };
        let mut body = vec![0; request.header("content-length").unwrap_or("0").parse().ok()?];
        reader.read_exact(&mut body).ok()?;
        Some((request, body))
    }

    /// The access key with which the request is signed; empty if there is none.
    pub fn access_key(&self) -> &str {
        let credential =
            self.header("authorization").and_then(|text| text.split_once("Credential="));
        credential.and_then(|(_, rest)| rest.split('/').next()).unwrap_or_default()
    }

    pub fn has_checksum(&self) -> bool {
        self.headers.iter().any(|(name, _)| name.starts_with("x-amz-checksum-"))
    }

    /// The value of a parameter of the query; empty if it is absent.
    pub(super) fn parameter(&self, name: &str) -> String {
        let mut pairs = self.query.split('&').filter_map(|pair| pair.split_once('='));
        let found = pairs.find(|(given, _)| *given == name);
        found.map_or_default(|(_, value)| percent_decode(&value.replace('+', " ")))
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(given, _)| given == name).map(|(_, value)| value.as_str())
    }
}

pub(super) fn percent_decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next().unwrap_or_default());
    for part in parts {
        let (digits, rest) = part.split_at(2);
        bytes.push(u8::from_str_radix(digits, 16).expect("two hexadecimal digits after %"));
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8_lossy_owned(bytes)
}
