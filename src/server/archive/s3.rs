//! An archive in S3, or in another service with its protocol.

mod errors;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Error::{BadSegment, EmptySegment};
use object_store::path::Path;
use object_store::{
    GetResult, ListResult, ObjectStoreExt, ObjectStoreScheme, Result as S3Result, RetryConfig,
};
use packmaster_core::admin::render::shell::printable;
use packmaster_core::replica::SourceError;
use reqwest::Url;
use tokio::runtime::{Builder, Runtime};

pub use self::errors::Patience;
use self::errors::{Failure, explain_s3_error};
use super::encoding::ArchiveEncryptionKeys;
use super::names::{PIECE_PREFIX, Piece};
use super::s3_settings::AwsVariables;
use super::store::{Cursor, PAGE_PIECES, Page, Store};
use crate::system::lock;

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// A request fails when nothing has arrived for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The buffers of sockets and proxies accept an object at once, and hide its progress. So an upload counts as silent
/// only after it could have been sent at this rate, in bytes per second.
const UPLOAD_BYTES_PER_S_MIN: u64 = 32 << 10;
/// About the length of one page of a listing, which arrives as a whole.
const LISTING_PAGE_BYTES: u64 = 256 << 10;
/// The pause before a request is repeated. The library makes a few quick attempts in each.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

const URL_FORMAT_HINT: &str =
    "write s3://BUCKET/PREFIX; to use a server other than AWS, set AWS_ENDPOINT";

/// A `Store` under a prefix of an S3 bucket.
pub struct S3Store {
    settings: AwsVariables,
    /// The client's builder, before the settings and the keys are applied.
    builder: AmazonS3Builder,
    client: Mutex<Client>,
    key_prefix: Path,
    runtime: Runtime,
    /// No keys are configured, so the client requests the credentials of this machine's IAM role.
    uses_instance_role: bool,
    proxy_env_var_name: Option<&'static str>,
    encryption_keys: ArchiveEncryptionKeys,
    patience: Patience,
    has_ever_answered: AtomicBool,
    /// A request is being repeated, and none has succeeded since.
    is_in_outage: AtomicBool,
}

/// The library's client, with what it was built from.
struct Client {
    inner: AmazonS3,
    file_credentials: BTreeMap<String, String>,
    /// A bucket with Object Lock demands checksums. Some other stores refuse them, so they are only sent on demand.
    sends_checksums: bool,
}

impl Client {
    fn build(
        builder: &AmazonS3Builder,
        settings: &AwsVariables,
        file_credentials: BTreeMap<String, String>,
        sends_checksums: bool,
    ) -> Result<Client, String> {
        let mut builder = builder.clone();
        if sends_checksums {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        let built = settings.apply_to_builder(builder, &file_credentials).build();
        let inner = built.map_err(|error| explain_s3_error(&error, false))?;
        Ok(Client { inner, file_credentials, sends_checksums })
    }
}

impl S3Store {
    pub fn open(
        url: &Url,
        encryption_keys: ArchiveEncryptionKeys,
        patience: Patience,
    ) -> Result<S3Store, String> {
        let is_bare = url.port().is_none() && url.query().is_none() && url.fragment().is_none();
        let key_prefix = match ObjectStoreScheme::parse(url) {
            Ok((ObjectStoreScheme::AmazonS3, prefix)) if is_bare => prefix,
            _ => return Err(URL_FORMAT_HINT.into()),
        };
        let settings = AwsVariables::from_environment()?;
        let endpoint = settings.endpoint()?;
        let uses_instance_role = settings.uses_instance_role(endpoint.is_some())?;
        let proxy_env_var_name = settings.proxy_env_var_name(endpoint.as_ref());
        let is_plain = endpoint.is_some_and(|endpoint| endpoint.scheme() == "http");
        // Fails if it was installed before, which is fine.
        #[expect(deprecated, reason = "the other library takes minutes to build, and needs C++")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let retry =
            RetryConfig { max_retries: 4, retry_timeout: IDLE_TIMEOUT, ..RetryConfig::default() };
        // Objects are removed one at a time, and not every store knows the request that removes several.
        let builder = AmazonS3Builder::new()
            .with_url(url.as_str())
            .with_retry(retry)
            .with_disable_bulk_delete(true)
            .with_client_options(settings.client_options(is_plain)?);
        let client =
            Mutex::new(Client::build(&builder, &settings, settings.keys_in_file()?, false)?);
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        Ok(S3Store {
            settings,
            builder,
            client,
            key_prefix,
            runtime,
            uses_instance_role,
            proxy_env_var_name,
            encryption_keys,
            patience,
            has_ever_answered: AtomicBool::new(false),
            is_in_outage: AtomicBool::new(false),
        })
    }

    /// A client with the present keys of the credentials file. While the file is being replaced, the old keys stay in
    /// use.
    fn client(&self, needs_checksums: bool) -> Result<AmazonS3> {
        let mut client = lock(&self.client);
        let keys = self.settings.keys_in_file().unwrap_or_else(|_| client.file_credentials.clone());
        let sends_checksums = client.sends_checksums || needs_checksums;
        if keys != client.file_credentials || sends_checksums != client.sends_checksums {
            *client = Client::build(&self.builder, &self.settings, keys, sends_checksums)
                .map_err(SourceError::Refused)?;
        }
        Ok(client.inner.clone())
    }

    fn mention_proxy_in_error(&self, why: String) -> String {
        match self.proxy_env_var_name {
            Some(name) => format!("through the proxy that {name} names: {why}"),
            None => why,
        }
    }

    /// Makes a request, and repeats it after errors that may pass.
    fn request<T>(
        &self,
        needs_checksums: bool,
        attempt: impl Fn(&AmazonS3) -> Result<T, Failure>,
    ) -> Result<Result<T, Failure>> {
        let mut first_failure = None;
        loop {
            let failure = match attempt(&self.client(needs_checksums)?) {
                Ok(answer) => {
                    self.has_ever_answered.store(true, Ordering::Relaxed);
                    self.is_in_outage.store(false, Ordering::Relaxed);
                    return Ok(Ok(answer));
                }
                Err(failure) => failure,
            };
            if !failure.may_pass(self.has_ever_answered.load(Ordering::Relaxed))
                || first_failure.get_or_insert_with(Instant::now).elapsed() >= self.patience.limit
            {
                return Ok(Err(failure));
            }
            if !self.is_in_outage.swap(true, Ordering::Relaxed) {
                (self.patience.on_outage)(&self.to_source_error(&failure).to_string());
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Like `request`, where every error of the store is a failure.
    fn request_or_fail<T>(&self, attempt: impl Fn(&AmazonS3) -> Result<T, Failure>) -> Result<T> {
        self.request(false, attempt)?.map_err(|failure| self.to_source_error(&failure))
    }

    /// Waits for one step of a request. The timeout allows for `bytes` that are transferred without visible progress.
    fn block_on<T>(
        &self,
        bytes: u64,
        step: impl Future<Output = S3Result<T>>,
    ) -> Result<T, Failure> {
        let limit = IDLE_TIMEOUT + Duration::from_secs(bytes / UPLOAD_BYTES_PER_S_MIN);
        let answer = self.runtime.block_on(async { tokio::time::timeout(limit, step).await });
        Ok(answer.map_err(|_| Failure::Silent(limit))??)
    }

    /// Starts a GET request without reading the body. None if there is no such object.
    fn begin_get(&self, client: &AmazonS3, path: &Path) -> Result<Option<GetResult>, Failure> {
        unless_not_found(self.block_on(0, client.get(path)))
    }

    fn to_source_error(&self, failure: &Failure) -> SourceError {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        let why = self.mention_proxy_in_error(match failure {
            Failure::Silent(limit) => {
                format!("the server has been silent for {} s", limit.as_secs())
            }
            Failure::Failed(error) => explain_s3_error(error, self.uses_instance_role),
        });
        match failure {
            Failure::Failed(NotFound { .. } | PermissionDenied { .. } | Unauthenticated { .. }) => {
                SourceError::Refused(why)
            }
            _ => SourceError::Lost(why),
        }
    }

    fn object_path(&self, folder: &str, name: &str) -> Path {
        self.key_prefix.clone().join(folder).join(name)
    }

    /// Lists one page of the names directly below `parent` that begin with `prefix`.
    ///
    /// The library fails a whole page for one key that is no valid path, but names that key. So the page is halved
    /// until it ends before that key, or has only that key, which is then skipped.
    fn list_page(
        &self,
        parent: &Path,
        prefix: &str,
        cursor: &Cursor,
    ) -> Result<(ListResult, Option<Cursor>)> {
        let parent = if parent.is_root() { String::new() } else { format!("{parent}/") };
        let prefix = format!("{parent}{prefix}");
        let mut options = PaginatedListOptions {
            offset: (!cursor.after.is_empty()).then(|| format!("{parent}{}", cursor.after)),
            delimiter: Some("/".into()),
            page_token: cursor.token.clone(),
            ..PaginatedListOptions::default()
        };
        let odd_key = loop {
            let list = |client: &AmazonS3| {
                self.block_on(
                    LISTING_PAGE_BYTES,
                    client.list_paginated(Some(&prefix), options.clone()),
                )
            };
            let keys = options.max_keys.unwrap_or(PAGE_PIECES as usize);
            match self.request(false, list)? {
                Ok(page) => {
                    let next = page.page_token.filter(|token| !token.is_empty());
                    let next = next.map(|token| Cursor { token: Some(token), ..cursor.clone() });
                    return Ok((page.result, next));
                }
                Err(Failure::Failed(object_store::Error::InvalidPath {
                    source: BadSegment { path, .. } | EmptySegment { path },
                })) if keys == 1 => break path,
                Err(Failure::Failed(object_store::Error::InvalidPath { .. })) if keys > 1 => {
                    options.max_keys = Some(keys / 2);
                }
                Err(failure) => return Err(self.to_source_error(&failure)),
            }
        };
        // This also skips everything below that key.
        let after = format!("{}{}", odd_key.trim_prefix(&parent), char::MAX);
        if after <= cursor.after {
            let why = format!("cannot list beyond the key {}: rename it", printable(&odd_key));
            return Err(SourceError::Refused(why));
        }
        let (common_prefixes, objects, extensions) = Default::default();
        Ok((ListResult { common_prefixes, objects, extensions }, Some(Cursor::after(after))))
    }
}

/// The last part of `path`, if that lies directly below `parent`.
fn child_name(path: &Path, parent: &Path) -> Option<String> {
    path.filename().filter(|_| path.parent().as_ref() == Some(parent)).map(str::to_owned)
}

fn unless_not_found<T>(answer: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match answer {
        Err(Failure::Failed(object_store::Error::NotFound { .. })) => Ok(None),
        answer => answer.map(Some),
    }
}

impl Store for S3Store {
    fn list_folders(&self, prefix: &str, cursor: &Cursor) -> Result<Page<String>> {
        let (listed, next) = self.list_page(&self.key_prefix, prefix, cursor)?;
        // A store that ignores the delimiter lists the objects in place of their folders.
        let parents = listed.objects.iter().filter_map(|object| object.location.parent());
        let folders = listed.common_prefixes.iter().cloned().chain(parents);
        let names = folders.filter_map(|folder| child_name(&folder, &self.key_prefix));
        Ok(Page { items: BTreeSet::from_iter(names).into_iter().collect(), next })
    }

    fn list_pieces(&self, folder: &str, cursor: &Cursor) -> Result<Page<Piece>> {
        let folder = self.key_prefix.clone().join(folder);
        let (listed, next) = self.list_page(&folder, PIECE_PREFIX, cursor)?;
        let names =
            listed.objects.iter().filter_map(|object| child_name(&object.location, &folder));
        Ok(Page { items: names.filter_map(|name| Piece::parse(&name)).collect(), next })
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>> {
        let path = self.object_path(folder, name);
        self.request_or_fail(|client| {
            let Some(begun) = self.begin_get(client, &path)? else { return Ok(None) };
            let (mut chunks, mut bytes) = (begun.into_stream(), BytesMut::new());
            while let Some(chunk) = self.block_on(0, chunks.try_next())? {
                bytes.extend_from_slice(&chunk);
            }
            Ok(Some(bytes.freeze()))
        })
    }

    /// Uses GET without reading the body, because HEAD would succeed for an object in Glacier.
    fn is_readable(&self, folder: &str, name: &str) -> Result<bool> {
        let path = self.object_path(folder, name);
        self.request_or_fail(|client| Ok(self.begin_get(client, &path)?.is_some()))
    }

    fn remove(&self, folder: &str, name: &str) -> Result<()> {
        let path = self.object_path(folder, name);
        self.request_or_fail(|client| unless_not_found(self.block_on(0, client.delete(&path))))?;
        Ok(())
    }

    fn encryption_keys(&self) -> &ArchiveEncryptionKeys {
        &self.encryption_keys
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<()> {
        let path = self.object_path(folder, name);
        let len = bytes.len() as u64;
        let send = |client: &AmazonS3| self.block_on(len, client.put(&path, bytes.clone().into()));
        let mut put = self.request(false, send)?;
        // The library keeps the store's error code in the text only.
        let signs = ["content-md5", "contentmd5", "x-amz-checksum"];
        if let Err(Failure::Failed(error)) = &put
            && signs.iter().any(|sign| error.to_string().to_ascii_lowercase().contains(sign))
        {
            put = self.request(true, send)?;
        }
        put.map(drop).map_err(|failure| self.to_source_error(&failure))
    }
}
