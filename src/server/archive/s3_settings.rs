//! The settings for S3, which come from the environment: the variables `AWS_*`, and those that name a proxy.

use std::collections::BTreeMap;

use object_store::aws::AmazonS3Builder;
use object_store::{Certificate, ClientOptions};
use reqwest::Url;

use super::credentials;
use crate::security::pem;
use crate::text;

pub const NO_KEYS_MESSAGE: &str = "no keys: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
/// Pairs whose first variable is useless without the second: the library would silently use the machine's role.
const DEPENDENT_VARIABLES: [(&str, &str); 5] = [
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_FULL_URI"),
    ("AWS_SESSION_TOKEN", "AWS_ACCESS_KEY_ID"),
];

/// The variables `AWS_*` that have a value.
pub struct AwsVariables(BTreeMap<String, String>);

impl FromIterator<(String, String)> for AwsVariables {
    fn from_iter<T: IntoIterator<Item = (String, String)>>(variables: T) -> AwsVariables {
        let counts =
            |(name, value): &(String, String)| name.starts_with("AWS_") && !value.is_empty();
        AwsVariables(variables.into_iter().filter(counts).collect())
    }
}

impl AwsVariables {
    pub(crate) fn from_environment() -> Result<AwsVariables, String> {
        let mut settings = BTreeMap::new();
        for (name, value) in std::env::vars_os() {
            let Some(name) = name.to_str().filter(|name| name.starts_with("AWS_")) else {
                continue;
            };
            let value = value.to_str().ok_or_else(|| format!("{name} is not UTF-8"))?.trim();
            if value.contains(char::is_control) && name != "AWS_PROXY_CA_CERTIFICATE" {
                return Err(format!("{name} contains a control character"));
            }
            settings.insert(name.to_owned(), value.to_owned());
        }
        Ok(AwsVariables::from_iter(settings))
    }

    /// Reads the keys in the credentials file, by the names of their variables. Empty if no such file is in use.
    pub(crate) fn keys_in_file(&self) -> Result<BTreeMap<String, String>, String> {
        let Some(path) = self.credentials_file() else { return Ok(BTreeMap::new()) };
        let profile = self.get("AWS_PROFILE").unwrap_or("default");
        std::fs::read(path)
            .map_err(|error| error.to_string())
            .and_then(|bytes| credentials::parse_profile_keys(&text::decode(&bytes).text, profile))
            .map_err(|why| format!("AWS_SHARED_CREDENTIALS_FILE, {path}: {why}"))
    }

    fn credentials_file(&self) -> Option<&str> {
        let has_key = self.get("AWS_ACCESS_KEY_ID").is_some();
        if has_key { None } else { self.get("AWS_SHARED_CREDENTIALS_FILE") }
    }

    /// Applies the variables, and then the keys of the credentials file.
    pub(crate) fn apply_to_builder(
        &self,
        mut builder: AmazonS3Builder,
        keys: &BTreeMap<String, String>,
    ) -> AmazonS3Builder {
        for (name, value) in self.0.iter().chain(keys) {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        builder
    }

    /// The name of the variable that sets the proxy for requests. Its value is not returned, since it may have a
    /// password.
    pub(crate) fn proxy_env_var_name(&self, endpoint: Option<&Url>) -> Option<&'static str> {
        if self.get("AWS_PROXY_URL").is_some() {
            return Some("AWS_PROXY_URL");
        }
        let value = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let host = endpoint.and_then(Url::host_str).unwrap_or("s3.amazonaws.com");
        let is_exempt = |rule: &str| {
            let rule = rule.trim().trim_start_matches('.');
            rule == "*" || host == rule || host.ends_with(&format!(".{rule}"))
        };
        let exemptions = value("NO_PROXY").or(value("no_proxy"));
        if exemptions.is_some_and(|rules| rules.split(',').any(is_exempt)) {
            return None;
        }
        let is_plain = endpoint.is_some_and(|endpoint| endpoint.scheme() == "http");
        let own =
            if is_plain { ["HTTP_PROXY", "http_proxy"] } else { ["HTTPS_PROXY", "https_proxy"] };
        own.into_iter().chain(["ALL_PROXY", "all_proxy"]).find(|name| value(name).is_some())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn is_flag_set(&self, name: &str) -> bool {
        let value = self.get(name).unwrap_or_default().to_ascii_lowercase();
        matches!(value.as_str(), "1" | "true" | "on" | "yes" | "y")
    }

    pub(crate) fn endpoint(&self) -> Result<Option<Url>, String> {
        let names = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
        let Some((name, text)) = names.iter().find_map(|name| Some((name, self.get(name)?))) else {
            return Ok(None);
        };
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| format!("{name} must begin with https:// or http://"))?;
        if url.scheme() == "http" && !self.is_flag_set("AWS_ALLOW_HTTP") {
            return Err(format!(
                "plain HTTP is not allowed, and {name} is {text}: use https://, or set AWS_ALLOW_HTTP=true to send \
                 the database without encryption"
            ));
        }
        Ok(Some(url))
    }

    /// Whether the variables have keys, or name a source of them.
    pub fn has_keys(&self) -> bool {
        self.uses_instance_role(false) == Ok(false)
    }

    /// Whether the keys are to come from this machine's IAM role, whose credentials only Amazon's own service accepts.
    pub(crate) fn uses_instance_role(&self, has_endpoint: bool) -> Result<bool, String> {
        let has = |name: &str| self.get(name).is_some();
        let has_other_source = has("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
            || DEPENDENT_VARIABLES.iter().any(|(one, other)| has(one) && has(other));
        let half = DEPENDENT_VARIABLES.iter().find(|(one, _)| has(one));
        match (self.get("AWS_ACCESS_KEY_ID"), self.get("AWS_SECRET_ACCESS_KEY")) {
            (Some(_), Some(_)) => Ok(false),
            (Some(_), None) => Err(format!("{NO_KEYS_MESSAGE}; the second is missing")),
            _ if self.credentials_file().is_some() => Ok(false),
            (None, Some(_)) => Err(format!("{NO_KEYS_MESSAGE}; the first is missing")),
            _ if has_other_source || self.is_flag_set("AWS_SKIP_SIGNATURE") => Ok(false),
            _ if let Some((one, other)) = half => {
                Err(format!("{one} is set, but {other} is not: set both, or neither"))
            }
            _ if self.is_flag_set("AWS_EC2_METADATA_DISABLED") => Err(NO_KEYS_MESSAGE.to_owned()),
            _ if has_endpoint && self.get("AWS_METADATA_ENDPOINT").is_none() => {
                Err(NO_KEYS_MESSAGE.to_owned())
            }
            _ => Ok(true),
        }
    }

    pub(crate) fn client_options(&self, is_plain: bool) -> Result<ClientOptions, String> {
        let mut options = ClientOptions::new().with_timeout_disabled();
        let Some(path) = self.get("AWS_CA_BUNDLE") else {
            // A host without root certificates can still speak plain HTTP.
            let uses_tls = !is_plain || self.get("AWS_WEB_IDENTITY_TOKEN_FILE").is_some();
            return Ok(options.with_no_system_certificates(!uses_tls));
        };
        let roots = pem::certificates(path.as_ref());
        for root in roots.map_err(|why| format!("AWS_CA_BUNDLE: {why}"))? {
            let root = Certificate::from_der(&root);
            options = options.with_root_certificate(
                root.map_err(|why| format!("AWS_CA_BUNDLE, {path}: {why}"))?,
            );
        }
        Ok(options.with_no_system_certificates(true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asks_machine(names: &[&str]) -> Result<bool, String> {
        AwsVariables(names.iter().map(|name| (name.to_string(), "dummy".to_owned())).collect())
            .uses_instance_role(false)
    }

    #[test]
    fn half_of_any_credentials_is_an_error_and_none_means_the_role_of_the_machine() {
        assert_eq!(asks_machine(&[]), Ok(true));
        for (one, other) in DEPENDENT_VARIABLES {
            let why = asks_machine(&[one]).unwrap_err();
            assert!(why.contains(one) && why.contains(other), "{why}");
            assert_eq!(
                asks_machine(&[one, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]),
                Ok(false)
            );
        }
        assert_eq!(asks_machine(&["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"]), Ok(false));
    }
}
