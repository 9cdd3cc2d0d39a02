//! An archive in S3, or in another service with its protocol.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Mutex;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{
    GetResult, ObjectStore, ObjectStoreExt, ObjectStoreScheme, Result as S3Result, RetryConfig,
};
use packmaster_core::admin::render::shell::printable;
use packmaster_core::replica::SourceError;
use reqwest::Url;
use tokio::runtime::{Builder, Runtime};

use super::encoding::ArchiveEncryptionKeys;
use super::s3_settings::{AwsVariables, NO_KEYS_MESSAGE};
use super::store::{OnObject, Store};
use crate::system::lock;

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// A request fails when nothing has arrived for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The buffers of sockets and proxies accept an object at once, and hide its progress. So an upload counts as silent
/// only after it could have been sent at this rate, in bytes per second.
const UPLOAD_BYTES_PER_S_MIN: u64 = 32 << 10;
/// About the length of one page of a listing, which arrives as a whole.
const LISTING_PAGE_BYTES: u64 = 512 << 10;
/// Greatest number of characters of the service's own message that an error quotes.
const ERROR_DETAIL_CHARS_MAX: usize = 300;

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
    pub fn open(url: &Url, encryption_keys: ArchiveEncryptionKeys) -> Result<S3Store, String> {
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

    /// Starts a GET request without reading the body. None if there is no such object.
    fn begin_get(&self, folder: &str, name: &str) -> Result<Option<GetResult>> {
        match self.block_on(0, self.client(false)?.get(&self.object_path(folder, name)))? {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            answer => answer.map(Some).map_err(|error| self.to_source_error(&error)),
        }
    }

    /// Waits for one step of a request. The timeout allows for `bytes` that are transferred without visible progress.
    fn block_on<T>(
        &self,
        bytes: u64,
        step: impl Future<Output = S3Result<T>>,
    ) -> Result<S3Result<T>> {
        let limit = IDLE_TIMEOUT + Duration::from_secs(bytes / UPLOAD_BYTES_PER_S_MIN);
        self.runtime.block_on(async { tokio::time::timeout(limit, step).await }).map_err(|_| {
            let why = format!("the server has been silent for {} s", limit.as_secs());
            SourceError::Lost(self.mention_proxy_in_error(why))
        })
    }

    /// Like `block_on`, where every error of the store is a failure.
    fn block_on_or_fail<T>(
        &self,
        bytes: u64,
        step: impl Future<Output = S3Result<T>>,
    ) -> Result<T> {
        self.block_on(bytes, step)?.map_err(|error| self.to_source_error(&error))
    }

    fn to_source_error(&self, error: &object_store::Error) -> SourceError {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        let why = self.mention_proxy_in_error(explain_s3_error(error, self.uses_instance_role));
        match error {
            NotFound { .. } | PermissionDenied { .. } | Unauthenticated { .. } => {
                SourceError::Refused(why)
            }
            _ => SourceError::Lost(why),
        }
    }

    fn object_path(&self, folder: &str, name: &str) -> Path {
        self.key_prefix.clone().join(folder).join(name)
    }
}

/// The cause in plain words, if it is a usual one, and then the innermost error.
fn explain_s3_error(error: &object_store::Error, asks_machine: bool) -> String {
    let chain = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
    let mut texts: Vec<String> = chain.map(ToString::to_string).collect();
    // The library keeps the types of these errors private.
    let causes = [
        (
            "UnknownIssuer",
            "the server's certificate is from an unknown CA: set AWS_CA_BUNDLE to a file with that CA's certificate",
        ),
        (
            "No CA certificates",
            "this host has no root certificates: install ca-certificates, or name a file in AWS_CA_BUNDLE",
        ),
        ("invalid peer certificate", "the server's certificate is not valid"),
        ("InvalidAccessKeyId", "the server does not know the key in AWS_ACCESS_KEY_ID"),
        (
            "SignatureDoesNotMatch",
            "the server refuses the signature: check AWS_SECRET_ACCESS_KEY and AWS_REGION",
        ),
        (
            "InvalidObjectState",
            "the object is in a storage class such as Glacier, and must be retrieved from that class first",
        ),
        (
            "ExpiredToken",
            "the keys have expired: put new ones into AWS_SHARED_CREDENTIALS_FILE, which needs no restart",
        ),
        ("NoSuchBucket", "the bucket does not exist: create it first"),
        (
            "AccessDenied",
            "access is denied: the keys must be allowed to list, get and put objects, and also to delete objects if \
             old folders are to be removed",
        ),
        ("edirect", "the bucket is in another region: set AWS_REGION"),
        ("Connection refused", "cannot connect to the server: check AWS_ENDPOINT"),
    ];
    let all = texts.join("\n");
    let known = causes.iter().find(|(sign, _)| all.contains(sign)).map(|(_, cause)| *cause);
    let is_about_role = asks_machine && all.contains("/latest/");
    let detail = printable(&texts.pop().unwrap_or_default());
    let detail: String = detail.chars().take(ERROR_DETAIL_CHARS_MAX).collect();
    match known {
        _ if is_about_role => format!("{NO_KEYS_MESSAGE}, or give this machine a role ({detail})"),
        Some(cause) => format!("{cause} ({detail})"),
        None => detail,
    }
}

impl Store for S3Store {
    fn list(&self, folder: Option<&str>, found: OnObject<'_>) -> Result<()> {
        let prefix = folder
            .map_or_else(|| self.key_prefix.clone(), |folder| self.key_prefix.clone().join(folder));
        let mut objects =
            self.client(false)?.list(Some(&prefix).filter(|path| !path.as_ref().is_empty()));
        let mut unseen = 0;
        while let Some(object) = self.block_on_or_fail(unseen, objects.try_next())? {
            let parts: Vec<_> =
                object.location.prefix_match(&self.key_prefix).into_iter().flatten().collect();
            // Deeper objects belong to other archives.
            if let [folder, name] = &parts[..] {
                found(folder.as_ref(), name.as_ref());
            }
            unseen = LISTING_PAGE_BYTES;
        }
        Ok(())
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>> {
        let Some(mut chunks) = self.begin_get(folder, name)?.map(GetResult::into_stream) else {
            return Ok(None);
        };
        let mut bytes = BytesMut::new();
        while let Some(chunk) = self.block_on_or_fail(0, chunks.try_next())? {
            bytes.extend_from_slice(&chunk);
        }
        Ok(Some(bytes.freeze()))
    }

    /// Uses GET without reading the body, because HEAD would succeed for an object in Glacier.
    fn is_readable(&self, folder: &str, name: &str) -> Result<bool> {
        Ok(self.begin_get(folder, name)?.is_some())
    }

    fn remove(&self, folder: &str, name: &str) -> Result<()> {
        match self.block_on(0, self.client(false)?.delete(&self.object_path(folder, name)))? {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.to_source_error(&error)),
        }
    }

    fn encryption_keys(&self) -> &ArchiveEncryptionKeys {
        &self.encryption_keys
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<()> {
        let path = self.object_path(folder, name);
        let len = bytes.len() as u64;
        let send = |with_checksum| {
            self.block_on(len, self.client(with_checksum)?.put(&path, bytes.clone().into()))
        };
        let mut put = send(false)?;
        // The library keeps the store's error code in the text only.
        let refusal = put.as_ref().err().map(|error| error.to_string().to_ascii_lowercase());
        let signs = ["content-md5", "contentmd5", "x-amz-checksum"];
        if refusal.is_some_and(|text| signs.iter().any(|sign| text.contains(sign))) {
            put = send(true)?;
        }
        put.map(drop).map_err(|error| self.to_source_error(&error))
    }
}
