//! An archive in S3, or in another service with its protocol. Settings come from the variables `AWS_*`.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt;
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{Certificate, ClientOptions, ObjectStore, ObjectStoreExt, RetryConfig};
use packmaster_core::admin::shell::printable;
use packmaster_core::replica::SourceError;
use reqwest::Url;
use tokio::runtime::{Builder, Runtime};

use super::credentials;
use super::encoding::Keys;
use super::store::Store;

/// A request fails when nothing has arrived for this long.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The buffers of sockets and proxies take an object at once, and hide how it drains. So an upload counts as silent
/// only after it could have drained at this rate, in bytes per second.
const DRAIN_RATE_MIN: u64 = 32 << 10;
/// About the length of one page of a listing, which arrives as a whole.
const PAGE_BYTES: u64 = 512 << 10;
/// Length of the service's own words in an error.
const DETAIL_CHARS_MAX: usize = 300;

const NO_KEYS: &str = "no keys: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

pub struct S3 {
    client: AmazonS3,
    root: Path,
    runtime: Runtime,
    /// Without keys, the client asks for those of the machine's role.
    asks_machine: bool,
    keys: Keys,
}

/// The variables `AWS_*` that have a value.
struct Settings(BTreeMap<String, String>);

impl Settings {
    fn of_environment() -> Result<Settings, String> {
        let mut settings = BTreeMap::new();
        for (name, value) in std::env::vars_os() {
            let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else {
                continue;
            };
            let value = value.to_str().ok_or_else(|| format!("{name} is not UTF-8"))?.trim();
            if value.contains(char::is_control) && name != "AWS_PROXY_CA_CERTIFICATE" {
                return Err(format!("{name} contains a control character"));
            }
            if !value.is_empty() {
                settings.insert(name.to_owned(), value.to_owned());
            }
        }
        let mut settings = Settings(settings);
        if let Some(path) = settings
            .get("AWS_SHARED_CREDENTIALS_FILE")
            .filter(|_| settings.get("AWS_ACCESS_KEY_ID").is_none())
        {
            let profile = settings.get("AWS_PROFILE").unwrap_or("default");
            let keys = credentials::read(path, profile)
                .map_err(|why| format!("AWS_SHARED_CREDENTIALS_FILE, {path}: {why}"))?;
            settings.0.extend(keys);
        }
        Ok(settings)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn is_on(&self, name: &str) -> bool {
        let value = self.get(name).unwrap_or_default().to_ascii_lowercase();
        matches!(value.as_str(), "1" | "true" | "on" | "yes" | "y")
    }

    fn endpoint(&self) -> Result<Option<Url>, String> {
        let names = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
        let Some((name, text)) = names.iter().find_map(|name| Some((name, self.get(name)?))) else {
            return Ok(None);
        };
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| format!("{name} must begin with https:// or http://"))?;
        if url.scheme() == "http" && !self.is_on("AWS_ALLOW_HTTP") {
            return Err(format!(
                "plain HTTP is not allowed, and {name} is {text}: use https://, or set AWS_ALLOW_HTTP=true to send \
                 the database without encryption"
            ));
        }
        Ok(Some(url))
    }

    /// Whether the keys are to come from the role of this machine, which only Amazon's own service accepts.
    fn asks_machine(&self, has_endpoint: bool) -> Result<bool, String> {
        let others = [
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        ];
        match (self.get("AWS_ACCESS_KEY_ID"), self.get("AWS_SECRET_ACCESS_KEY")) {
            (Some(_), Some(_)) => Ok(false),
            (Some(_), None) => Err(format!("{NO_KEYS}; the second is missing")),
            (None, Some(_)) => Err(format!("{NO_KEYS}; the first is missing")),
            _ if others.iter().any(|name| self.get(name).is_some()) => Ok(false),
            _ if self.is_on("AWS_SKIP_SIGNATURE") => Ok(false),
            _ if self.is_on("AWS_EC2_METADATA_DISABLED") => Err(NO_KEYS.to_owned()),
            _ if has_endpoint && self.get("AWS_METADATA_ENDPOINT").is_none() => {
                Err(NO_KEYS.to_owned())
            }
            _ => Ok(true),
        }
    }

    fn client_options(&self, is_plain: bool) -> Result<ClientOptions, String> {
        let mut options = ClientOptions::new().with_timeout_disabled();
        let Some(path) = self.get("AWS_CA_BUNDLE") else {
            // A host without root certificates can still speak plain HTTP.
            let uses_tls = !is_plain || self.get("AWS_WEB_IDENTITY_TOKEN_FILE").is_some();
            return Ok(options.with_no_system_certificates(!uses_tls));
        };
        let pem = std::fs::read(path);
        let pem = pem.map_err(|error| format!("cannot read AWS_CA_BUNDLE, {path}: {error}"))?;
        let pem = pem.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&pem);
        let roots = Certificate::from_pem_bundle(pem).unwrap_or_default();
        if roots.is_empty() {
            return Err(format!("AWS_CA_BUNDLE, {path}, has no certificate in PEM format"));
        }
        for root in roots {
            options = options.with_root_certificate(root);
        }
        Ok(options.with_no_system_certificates(true))
    }
}

impl S3 {
    pub fn open(url: &Url, keys: Keys) -> Result<S3, String> {
        let is_bare = url.port().is_none() && url.query().is_none() && url.fragment().is_none();
        let parsed = object_store::ObjectStoreScheme::parse(url).ok().filter(|_| is_bare);
        let Some((object_store::ObjectStoreScheme::AmazonS3, root)) = parsed else {
            return Err("write s3://BUCKET/PREFIX, and name another server in AWS_ENDPOINT".into());
        };
        let settings = Settings::of_environment()?;
        let endpoint = settings.endpoint()?;
        let asks_machine = settings.asks_machine(endpoint.is_some())?;
        let is_plain = endpoint.is_some_and(|endpoint| endpoint.scheme() == "http");
        // Fails if it was installed before, which is fine.
        #[expect(deprecated, reason = "the other library takes minutes to build, and needs C++")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let retry =
            RetryConfig { max_retries: 4, retry_timeout: SILENCE_MAX, ..RetryConfig::default() };
        let mut builder = AmazonS3Builder::new()
            .with_url(url.as_str())
            .with_retry(retry)
            .with_client_options(settings.client_options(is_plain)?);
        for (name, value) in &settings.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        let client = builder.build().map_err(|error| explain(&error, false))?;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        Ok(S3 { client, root, runtime, asks_machine, keys })
    }

    /// Waits for one step of a request, in which `bytes` may travel unseen.
    fn wait<T>(
        &self,
        bytes: u64,
        step: impl Future<Output = object_store::Result<T>>,
    ) -> Result<object_store::Result<T>, SourceError> {
        let limit = SILENCE_MAX + Duration::from_secs(bytes / DRAIN_RATE_MIN);
        self.runtime.block_on(async { tokio::time::timeout(limit, step).await }).map_err(|_| {
            SourceError::Lost(format!("the server has been silent for {} s", limit.as_secs()))
        })
    }

    fn failed(&self, error: &object_store::Error) -> SourceError {
        use object_store::Error::{NotFound, PermissionDenied, Unauthenticated};
        let why = explain(error, self.asks_machine);
        match error {
            NotFound { .. } | PermissionDenied { .. } | Unauthenticated { .. } => {
                SourceError::Refused(why)
            }
            _ => SourceError::Lost(why),
        }
    }

    fn path(&self, folder: &str, name: &str) -> Path {
        self.root.clone().join(folder).join(name)
    }
}

/// The cause in plain words, if it is a usual one, and then the innermost error.
fn explain(error: &object_store::Error, asks_machine: bool) -> String {
    let chain = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
    let mut texts: Vec<String> = chain.map(ToString::to_string).collect();
    // The library keeps the types of these errors private.
    let causes = [
        (
            "UnknownIssuer",
            "the server's certificate is from an unknown authority: name that authority's certificate in AWS_CA_BUNDLE",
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
        ("NoSuchBucket", "the bucket does not exist: create it first"),
        (
            "AccessDenied",
            "access is denied: the keys must be allowed to list, get and put objects, and to delete them if old ones are to be removed",
        ),
        ("edirect", "the bucket is in another region: set AWS_REGION"),
        ("Connection refused", "cannot connect to the server: check AWS_ENDPOINT"),
    ];
    let all = texts.join("\n");
    let known = causes.iter().find(|(sign, _)| all.contains(sign)).map(|(_, cause)| *cause);
    let is_about_role = asks_machine && all.contains("/latest/");
    let detail = printable(&texts.pop().unwrap_or_default());
    let detail: String = detail.chars().take(DETAIL_CHARS_MAX).collect();
    match known {
        _ if is_about_role => format!("{NO_KEYS}, or give this machine a role ({detail})"),
        Some(cause) => format!("{cause} ({detail})"),
        None => detail,
    }
}

impl Store for S3 {
    fn list(
        &self,
        folder: Option<&str>,
        found: &mut dyn FnMut(&str, &str),
    ) -> Result<(), SourceError> {
        let prefix =
            folder.map_or_else(|| self.root.clone(), |folder| self.root.clone().join(folder));
        let mut objects = self.client.list(Some(&prefix).filter(|path| !path.as_ref().is_empty()));
        let mut unseen = 0;
        while let Some(object) =
            self.wait(unseen, objects.try_next())?.map_err(|error| self.failed(&error))?
        {
            let parts: Vec<_> =
                object.location.prefix_match(&self.root).into_iter().flatten().collect();
            // Deeper objects belong to other archives.
            if let [folder, name] = &parts[..] {
                found(folder.as_ref(), name.as_ref());
            }
            unseen = PAGE_BYTES;
        }
        Ok(())
    }

    fn get(&self, folder: &str, name: &str) -> Result<Option<Bytes>, SourceError> {
        let mut chunks = match self.wait(0, self.client.get(&self.path(folder, name)))? {
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            answer => answer.map_err(|error| self.failed(&error))?.into_stream(),
        };
        let mut bytes = BytesMut::new();
        while let Some(chunk) =
            self.wait(0, chunks.try_next())?.map_err(|error| self.failed(&error))?
        {
            bytes.extend_from_slice(&chunk);
        }
        Ok(Some(bytes.freeze()))
    }

    fn remove(&self, folder: &str, name: &str) -> Result<(), SourceError> {
        match self.wait(0, self.client.delete(&self.path(folder, name)))? {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    fn keys(&self) -> &Keys {
        &self.keys
    }

    fn put(&self, folder: &str, name: &str, bytes: Bytes) -> Result<(), SourceError> {
        let (path, len) = (self.path(folder, name), bytes.len() as u64);
        let put = self.wait(len, self.client.put(&path, bytes.into()))?;
        put.map(drop).map_err(|error| self.failed(&error))
    }
}
