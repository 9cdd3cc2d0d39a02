//! ListObjectsV2, over the stored objects and the computed pieces.

use std::iter;
use std::ops::Bound;

use super::bucket::Bucket;
use super::request::{Request, percent_decode};

const KEYS_MAX: usize = 1000;
const MODIFIED: &str = "<LastModified>2026-01-01T00:00:00Z</LastModified>";

pub(super) struct Entry {
    pub key: String,
    /// None for a delete marker.
    pub size: Option<usize>,
    pub is_computed: bool,
}

impl Bucket {
    /// The entries whose keys are at least `first`, in order.
    pub(super) fn entries_from(&self, first: &str) -> impl Iterator<Item = Entry> + use<'_> {
        let stored = self.objects.range::<str, _>((Bound::Included(first), Bound::Unbounded));
        let stored = stored.map(|(key, bytes)| Entry {
            key: key.clone(),
            size: bytes.as_ref().map(Vec::len),
            is_computed: false,
        });
        let first = first.to_owned();
        let computed = self.old_folders.values().flat_map(move |old| old.entries_from(&first));
        let (mut stored, mut computed) = (stored.peekable(), computed.peekable());
        iter::from_fn(move || match (stored.peek(), computed.peek()) {
            (Some(one), Some(other)) if one.key > other.key => computed.next(),
            (Some(_), _) => stored.next(),
            (None, _) => computed.next(),
        })
    }

    /// One page as XML. A continuation token is the least key that the next page may have.
    pub(super) fn list(&mut self, request: &Request) -> String {
        let [prefix, delimiter, after, token, keys_max] =
            ["prefix", "delimiter", "start-after", "continuation-token", "max-keys"]
                .map(|name| request.parameter(name));
        let keys_max = keys_max.parse().unwrap_or(KEYS_MAX).min(KEYS_MAX);
        let first = if token.is_empty() { after + "\0" } else { percent_decode(&token) };
        let mut entries = self.entries_from(first.as_str().max(&prefix));
        let (mut objects, mut prefixes) = (String::new(), String::new());
        let (mut seen, mut shown, mut computed) = (0, 0, 0);
        let next_key = loop {
            let Some(entry) = entries.next().filter(|entry| entry.key.starts_with(&prefix)) else {
                break None;
            };
            if seen == self.page_entries || shown == keys_max {
                break Some(entry.key);
            }
            seen += 1;
            let Some(size) = entry.size else { continue };
            shown += 1;
            if let Some(common) = common_prefix(&entry.key, &prefix, &delimiter) {
                prefixes += &format!(
                    "<CommonPrefixes><Prefix>{}</Prefix></CommonPrefixes>",
                    escape(common)
                );
                entries = self.entries_from(&format!("{common}{}", char::MAX));
            } else {
                computed += usize::from(entry.is_computed);
                // The names of pieces need no escapes, and there are millions of them.
                let key = if entry.is_computed { entry.key } else { escape(&entry.key) };
                objects +=
                    &format!("<Contents><Key>{key}</Key><Size>{size}</Size>{MODIFIED}</Contents>");
            }
        };
        drop(entries);
        self.listed_old_pieces += computed;
        let is_truncated = next_key.is_some();
        let token = next_key.map_or_default(|key| {
            let token = String::from_iter(key.bytes().map(|byte| format!("%{byte:02x}")));
            format!("<NextContinuationToken>{token}</NextContinuationToken>")
        });
        format!(
            "<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated><KeyCount>{shown}</KeyCount>\
             {token}{objects}{prefixes}</ListBucketResult>"
        )
    }
}

/// The key up to and with the first delimiter after the prefix.
fn common_prefix<'a>(key: &'a str, prefix: &str, delimiter: &str) -> Option<&'a str> {
    let rest = &key[prefix.len()..];
    if delimiter.is_empty() || !rest.contains(delimiter) {
        return None;
    }
    rest.find(delimiter).map(|at| &key[..prefix.len() + at + delimiter.len()])
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\r', "&#13;")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys and common prefixes of each page, separated by spaces.
    fn pages(bucket: &mut Bucket, query: &str) -> Vec<String> {
        let texts = |xml: &str, name: &str| {
            let start = format!("<{name}>");
            let texts = xml.split(&start).skip(1).filter_map(|rest| rest.split('<').next());
            Vec::from_iter(texts.map(str::to_owned))
        };
        let (mut pages, mut token) = (Vec::new(), Some(String::new()));
        while let Some(sent) = token.map(|token| token.replace('%', "%25")) {
            let line = format!("GET /bucket?{query}&continuation-token={sent} HTTP/1.1\r\n\r\n");
            let xml = bucket.list(&Request::read(&mut line.as_bytes()).unwrap().0);
            pages.push([texts(&xml, "Key"), texts(&xml, "Prefix")].concat().join(" "));
            token = texts(&xml, "NextContinuationToken").pop();
        }
        pages
    }

    #[test]
    fn pages_follow_the_parameters_and_may_have_no_keys() {
        let mut bucket = Bucket::default();
        bucket.page_entries = 2;
        for key in ["a", "s/1/x", "s/1/y", "s/2//z", "s/3\r", "t"] {
            bucket.put(key, Vec::new());
        }
        ["s/0/x", "s/0/y"].iter().for_each(|key| bucket.put_delete_marker(key));
        assert_eq!(pages(&mut bucket, "prefix=s%2F"), ["", "s/1/x s/1/y", "s/2//z s/3&#13;"]);
        assert_eq!(pages(&mut bucket, "prefix=s/&delimiter=/"), ["", "s/1/ s/2/", "s/3&#13;"]);
        assert_eq!(pages(&mut bucket, "prefix=s/1&start-after=s/1/x"), ["s/1/y"]);
        assert_eq!(pages(&mut bucket, "prefix=s/1&max-keys=1"), ["s/1/x", "s/1/y"]);
    }
}
