//! The objects of the mock, its script, and its log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::old_folder::OldFolder;
use super::request::{Request, Verb};

/// What the server does instead of carrying out a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// An HTTP status, and S3's code of the error.
    Error(u16, &'static str),
    /// The request is never answered.
    Silence,
}

type Script = Box<dyn FnMut(&Request) -> Option<Fault> + Send>;

#[derive(Clone, Debug)]
pub struct Logged {
    pub at: Instant,
    pub verb: Verb,
    pub key: String,
    pub access_key: String,
    pub fault: Option<Fault>,
}

pub(super) struct Answer {
    pub status: u16,
    pub body: Vec<u8>,
    pub delay: Duration,
}

pub struct Bucket {
    /// A page of a listing looks at this many entries, of which some may be delete markers.
    pub page_entries: usize,
    /// How long a page of a listing takes.
    pub page_delay: Duration,
    /// How long every other request takes.
    pub object_delay: Duration,
    /// All requests, in the order of their arrival.
    pub log: Vec<Logged>,
    /// How many pieces of old folders the listings have shown, with repetitions.
    pub listed_old_pieces: usize,
    /// None is a delete marker.
    pub(super) objects: BTreeMap<String, Option<Vec<u8>>>,
    /// By the key of the folder, with its last slash.
    pub(super) old_folders: BTreeMap<String, OldFolder>,
    script: Option<Script>,
}

impl Default for Bucket {
    fn default() -> Bucket {
        Bucket {
            page_entries: 1000,
            page_delay: Duration::ZERO,
            object_delay: Duration::ZERO,
            log: Vec::new(),
            listed_old_pieces: 0,
            objects: BTreeMap::new(),
            old_folders: BTreeMap::new(),
            script: None,
        }
    }
}

impl Bucket {
    /// From now on, `script` sees each request first.
    pub fn set_script(&mut self, script: impl FnMut(&Request) -> Option<Fault> + Send + 'static) {
        self.script = Some(Box::new(script));
    }

    pub fn clear_script(&mut self) {
        self.script = None;
    }

    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        let computed = || self.old_folders.get(folder_of(key))?.object(key);
        self.objects.get(key).cloned().flatten().or_else(computed)
    }

    pub fn put(&mut self, key: &str, bytes: Vec<u8>) {
        self.remove(key);
        self.objects.insert(key.to_owned(), Some(bytes));
    }

    /// Leaves what a removal leaves in a bucket with versioning. It takes a place in a page, but is not shown.
    pub fn put_delete_marker(&mut self, key: &str) {
        self.remove(key);
        self.objects.insert(key.to_owned(), None);
    }

    pub fn remove(&mut self, key: &str) {
        self.objects.remove(key);
        if let Some(folder) = self.old_folders.get_mut(folder_of(key)) {
            folder.remove(key);
        }
    }

    /// Removes all objects.
    pub fn clear(&mut self) {
        self.objects.clear();
        self.old_folders.clear();
    }

    /// All keys, in order. This computes every piece of the old folders.
    pub fn keys(&self) -> Vec<String> {
        let entries = self.entries_from("");
        entries.filter(|entry| entry.size.is_some()).map(|entry| entry.key).collect()
    }

    /// The keys of the folders that have a stored object, each with its last slash.
    pub fn folders(&self) -> Vec<String> {
        let stored = self.objects.iter().filter(|(_, bytes)| bytes.is_some());
        let folders = BTreeSet::from_iter(stored.map(|(key, _)| folder_of(key)));
        folders.into_iter().map(str::to_owned).collect()
    }

    /// The number of requests in the log that have this verb.
    pub fn count(&self, verb: Verb) -> usize {
        self.log.iter().filter(|request| request.verb == verb).count()
    }

    /// None if the request gets no answer.
    pub(super) fn answer(&mut self, request: &Request, body: Vec<u8>) -> Option<Answer> {
        let (verb, key) = (request.verb, &request.key);
        let fault = self.script.as_mut().and_then(|script| script(request));
        let access_key = request.access_key().to_owned();
        self.log.push(Logged { at: Instant::now(), verb, key: key.clone(), access_key, fault });
        let error = |status, code| (status, format!("<Error><Code>{code}</Code></Error>").into());
        let (status, body) = match (fault, verb) {
            (Some(Fault::Silence), _) => return None,
            (Some(Fault::Error(status, code)), _) => error(status, code),
            (None, Verb::List) => (200, self.list(request).into_bytes()),
            (None, Verb::Get | Verb::Head) => {
                self.get(key).map_or_else(|| error(404, "NoSuchKey"), |bytes| (200, bytes))
            }
            (None, Verb::Put) => {
                self.put(key, body);
                (200, Vec::new())
            }
            (None, Verb::Delete) => {
                self.remove(key);
                (204, Vec::new())
            }
            (None, Verb::Unsupported) => error(400, "NotImplemented"),
        };
        let delay = if verb == Verb::List { self.page_delay } else { self.object_delay };
        Some(Answer { status, body, delay })
    }
}

/// The key up to and with its last slash.
pub(super) fn folder_of(key: &str) -> &str {
    &key[..key.rfind('/').map_or(0, |at| at + 1)]
}
