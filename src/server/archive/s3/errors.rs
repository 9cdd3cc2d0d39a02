//! What an error of S3 means, and whether it may pass.

use std::error::Error;
use std::time::Duration;

use object_store::RetryError;
use packmaster_core::admin::render::shell::printable;

use crate::archive::s3_settings::NO_KEYS_MESSAGE;
use crate::errln;

/// Greatest number of characters of the service's own message that an error quotes.
const ERROR_DETAIL_CHARS_MAX: usize = 300;
const RETRY_FOR: Duration = Duration::from_secs(300);

/// For how long a request is repeated after errors that may pass.
#[derive(Clone, Copy)]
pub struct Patience {
    pub(super) limit: Duration,
    /// Gets the first error of an outage.
    pub(super) on_outage: fn(&str),
}

impl Patience {
    /// For a loop that tries again by itself, and reports meanwhile.
    pub const NONE: Patience = Patience { limit: Duration::ZERO, on_outage: |_| {} };
    /// For long work in the background.
    pub const QUIET: Patience = Patience { limit: RETRY_FOR, on_outage: |_| {} };
    /// For a command that would otherwise end.
    pub const OF_COMMAND: Patience = Patience {
        limit: RETRY_FOR,
        on_outage: |why| {
            let minutes = RETRY_FOR.as_secs() / 60;
            errln!("the store has an error, and is tried again for up to {minutes} minutes: {why}");
        },
    };
}

/// Why one attempt has failed.
pub(super) enum Failure {
    Silent(Duration),
    Failed(object_store::Error),
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Failure {
        Failure::Failed(error)
    }
}

impl Failure {
    /// A server that has never answered may not exist: its address may be mistyped.
    pub fn may_pass(&self, has_ever_answered: bool) -> bool {
        let Failure::Failed(error) = self else { return has_ever_answered };
        let response = causes_of(error).find_map(|cause| cause.downcast_ref::<RetryError>());
        match response.and_then(|response| Some((response.status()?.as_u16(), response.body()))) {
            Some((408 | 429 | 500 | 502..=504 | 520..=530, _)) => true,
            Some((400, Some(body))) => body.contains("RequestTimeout"),
            Some(_) => false,
            None => has_ever_answered && matches!(error, object_store::Error::Generic { .. }),
        }
    }
}

fn causes_of(error: &object_store::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(Some(error as &dyn Error), |&error| error.source())
}

/// The cause in plain words, if it is a usual one, and then the innermost error.
pub(super) fn explain_s3_error(error: &object_store::Error, asks_machine: bool) -> String {
    let mut texts: Vec<String> = causes_of(error).map(ToString::to_string).collect();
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
        (
            "NoSuchBucket",
            "the bucket does not exist: check its name and the endpoint, or create it",
        ),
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
