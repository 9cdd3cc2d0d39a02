//! The header `Retry-After` (RFC 9110, 10.2.3).

use std::time::{Duration, SystemTime};

use reqwest::header::{HeaderMap, RETRY_AFTER};

/// The longest pause that is honoured. A server that asks for a longer one is retried after this time.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// How long the server asks to wait before a retry; zero if it does not say.
pub fn retry_after(headers: &HeaderMap) -> Duration {
    let text =
        headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()).unwrap_or_default().trim();
    let until_date =
        || httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok();
    let seconds = text.parse().ok().map(Duration::from_secs);
    seconds.or_else(until_date).unwrap_or_default().min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_and_dates_are_read() {
        let of =
            |text: &str| retry_after(&HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]));
        assert_eq!(of("120"), Duration::from_secs(120));
        assert_eq!(of("Tue, 31 Dec 2999 23:59:59 GMT"), PAUSE_MAX);
        assert_eq!([of("Fri, 31 Dec 1999 23:59:59 GMT"), of("soon")], [Duration::ZERO; 2]);
    }
}
