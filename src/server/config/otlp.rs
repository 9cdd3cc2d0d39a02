//! The keys for the export of traces.

use reqwest::Url;

use super::ConfigError;
use super::check::bad_key;
use super::raw::RawLog;

/// Where traces go, and which ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Otlp {
    pub endpoint: Url,
    /// One in this many commits is traced; with 0, none is.
    pub commits_one_in: u64,
}

pub(super) fn check_otlp_settings(raw: &RawLog) -> Result<Option<Otlp>, ConfigError> {
    let Some(text) = &raw.otlp_endpoint else { return Ok(None) };
    // The configuration has no secrets, so that it can be shown.
    let is_usable = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.username().is_empty()
            && url.password().is_none()
    };
    let why = "must be a URL without user and password, such as http://127.0.0.1:4318";
    let endpoint = Url::parse(text).ok().filter(is_usable);
    let mut endpoint = endpoint.ok_or_else(|| bad_key("log.otlp_endpoint", why))?;
    if endpoint.path() == "/" {
        endpoint.set_path("/v1/traces");
    }
    Ok(Some(Otlp { endpoint, commits_one_in: raw.otlp_commits_one_in.unwrap_or(1000) }))
}
