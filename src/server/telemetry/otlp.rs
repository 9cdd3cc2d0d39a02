//! Sends spans to an OpenTelemetry collector, as OTLP/HTTP with JSON.
//!
//! Messages between nodes carry no trace context. Each node derives the trace, the parent of its spans, and whether a
//! commit is traced at all, from the id of the commit or election. So no OpenTelemetry SDK is needed for propagation.
//!
//! The core's thread never waits: if the queue is full or the collector does not accept spans, they are dropped and
//! counted. After a failure that the specification calls retryable, the batch is first sent again.

use std::time::Duration;

use data_encoding::HEXLOWER;
use packmaster_core::types::CommitId;
use prometheus_client::metrics::counter::Counter;
use reqwest::redirect::Policy;
use serde_json::{Value, json};
use sha1::{Digest, Sha1};
use slog::{Logger, info, warn};
use tokio::sync::mpsc;

use super::TelemetryError;
use super::retry_after::retry_after;
use crate::config::Otlp;

const QUEUED_SPANS_MAX: usize = 8192;
const SPANS_PER_BATCH_MAX: usize = 256;
/// The pause after a batch that was not full.
const BATCH_PAUSE: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses before a batch is sent again, unless the collector asks for longer ones.
const RETRY_PAUSES_MS: [u64; 4] = [500, 1000, 2000, 4000];
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// A finished span of a trace.
pub(super) struct Span {
    pub trace_id: u128,
    pub name: &'static str,
    /// All other spans of the trace are children of this one.
    pub is_root: bool,
    pub wall_us: (u64, u64),
    pub attributes: Vec<(&'static str, String)>,
}

/// Chooses the commits to trace, and queues spans for export.
pub(crate) struct Exporter {
    queue: mpsc::Sender<Span>,
    commits_one_in: u64,
    dropped_spans: Counter,
}

impl Exporter {
    /// Starts the task that sends spans, which ends when the exporter is dropped. Needs a Tokio runtime.
    pub fn start(
        config: &Otlp,
        cluster: &str,
        node: &str,
        dropped_spans: Counter,
        log: Logger,
    ) -> Result<Exporter, TelemetryError> {
        #[allow(deprecated, reason = "the other library takes minutes to build")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        // Redirects are not followed: a gateway may redirect to its login page, which answers 200.
        let mut client =
            reqwest::Client::builder().timeout(REQUEST_TIMEOUT).no_proxy().redirect(Policy::none());
        if config.endpoint.scheme() == "http" {
            // The host may have no root certificates.
            client = client.tls_certs_only([]);
        }
        let sender = OtlpHttpClient {
            client: client.build().map_err(TelemetryError::Otlp)?,
            endpoint: config.endpoint.clone(),
            cluster: cluster.to_owned(),
            node: node.to_owned(),
        };
        let (queue, queued) = mpsc::channel(QUEUED_SPANS_MAX);
        tokio::spawn(sender.run(queued, dropped_spans.clone(), log));
        Ok(Exporter { queue, commits_one_in: config.commits_one_in, dropped_spans })
    }

    /// Whether this commit is traced. The result is the same on every node.
    pub(super) fn is_commit_traced(&self, commit: CommitId) -> bool {
        // Commit ids also count syncs. Without a hash, a client with a regular pattern would be traced always or never.
        u64::from(crc32c::crc32c(&commit.0)).checked_rem(self.commits_one_in) == Some(0)
    }

    pub(super) fn enqueue_span(&self, span: Span) {
        if self.queue.try_send(span).is_err() {
            self.dropped_spans.inc();
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Connection(reqwest::Error),
    #[error("HTTP status {status}")]
    Status { status: reqwest::StatusCode, retry_delay: Duration },
    #[error("the collector has rejected {span_count} spans: {why}")]
    Rejected { span_count: u64, why: String },
}

/// Posts the queued spans to the collector.
struct OtlpHttpClient {
    client: reqwest::Client,
    endpoint: reqwest::Url,
    cluster: String,
    node: String,
}

impl OtlpHttpClient {
    async fn run(self, mut queued: mpsc::Receiver<Span>, dropped: Counter, log: Logger) {
        let mut batch = Vec::new();
        let mut worked = true;
        while queued.recv_many(&mut batch, SPANS_PER_BATCH_MAX).await > 0 {
            let result = self.post_with_retries(&batch).await;
            match &result {
                Ok(_) if !worked => info!(log, "traces are exported again"),
                Err(why) if worked => {
                    warn!(log, "cannot export traces: check the collector and log.otlp_endpoint"; "why" => %why);
                }
                _ => {}
            }
            worked = result.is_ok();
            match result {
                Ok(()) => {}
                Err(ExportError::Rejected { span_count, .. }) => {
                    _ = dropped.inc_by(span_count.min(batch.len() as u64))
                }
                Err(_) => _ = dropped.inc_by(batch.len() as u64),
            }
            if !worked || batch.len() < SPANS_PER_BATCH_MAX {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
            batch.clear();
        }
    }

    async fn post_with_retries(&self, batch: &[Span]) -> Result<(), ExportError> {
        let body = self.request_body(batch).to_string();
        for pause_ms in RETRY_PAUSES_MS {
            let requested_pause = match self.post(body.clone()).await {
                Err(ExportError::Status { status, retry_delay: pause })
                    if matches!(status.as_u16(), 429 | 502..=504) =>
                {
                    pause
                }
                Err(ExportError::Connection(_)) => Duration::ZERO,
                ended => return ended,
            };
            // With jitter, so that the nodes do not all retry at the same time.
            let pause = Duration::from_millis(pause_ms + fastrand::u64(..pause_ms / 4));
            tokio::time::sleep(pause.max(requested_pause)).await;
        }
        self.post(body).await
    }

    async fn post(&self, body: String) -> Result<(), ExportError> {
        let request =
            self.client.post(self.endpoint.clone()).header("content-type", "application/json");
        let sent = request.body(body).send().await;
        let mut answer = sent.map_err(|error| ExportError::Connection(error.without_url()))?;
        let status = answer.status();
        if !status.is_success() {
            return Err(ExportError::Status { status, retry_delay: retry_after(answer.headers()) });
        }
        let mut bytes = Vec::new();
        while bytes.len() < RESPONSE_BYTES_MAX
            && let Ok(Some(chunk)) = answer.chunk().await
        {
            bytes.extend_from_slice(&chunk);
        }
        let partial =
            serde_json::from_slice::<Value>(&bytes).unwrap_or_default()["partialSuccess"].clone();
        // 64-bit numbers may be encoded as strings.
        let rejected = &partial["rejectedSpans"];
        match rejected.as_u64().or_else(|| rejected.as_str()?.parse().ok()) {
            None | Some(0) => Ok(()),
            Some(span_count) => {
                let message = partial["errorMessage"].as_str().unwrap_or_default();
                Err(ExportError::Rejected { span_count, why: message.chars().take(200).collect() })
            }
        }
    }

    fn request_body(&self, batch: &[Span]) -> Value {
        let resource = attributes_to_json(&[
            ("service.name", "packmaster"),
            ("service.version", env!("CARGO_PKG_VERSION")),
            ("service.namespace", self.cluster.as_str()),
            ("service.instance.id", self.node.as_str()),
        ]);
        let spans = Value::from_iter(batch.iter().map(|span| self.span_to_json(span)));
        json!({"resourceSpans": [{
            "resource": {"attributes": resource},
            "scopeSpans": [{"scope": {"name": "packmaster"}, "spans": spans}],
        }]})
    }

    fn span_to_json(&self, span: &Span) -> Value {
        const INTERNAL: u8 = 1;
        let Span { trace_id: trace, name, wall_us: (start, end), .. } = span;
        let id = |of: &str| HEXLOWER.encode(&Sha1::digest(format!("{trace} {of}"))[..8]);
        let (own, parent) = if span.is_root {
            (id("root"), String::new())
        } else {
            (id(&format!("{} {name} {start}", self.node)), id("root"))
        };
        json!({
            "traceId": format!("{trace:032x}"),
            "spanId": own,
            "parentSpanId": parent,
            "name": name,
            "kind": INTERNAL,
            "startTimeUnixNano": start.saturating_mul(1000).to_string(),
            "endTimeUnixNano": end.max(start).saturating_mul(1000).to_string(),
            "attributes": attributes_to_json(&span.attributes),
        })
    }
}

fn attributes_to_json(pairs: &[(&str, impl AsRef<str>)]) -> Value {
    let to_json = |key, value: &str| json!({"key": key, "value": {"stringValue": value}});
    pairs.iter().map(|(key, value)| to_json(key, value.as_ref())).collect()
}

#[cfg(test)]
mod tests {
    use packmaster_core::types::BootId;

    use super::*;

    #[test]
    fn a_share_of_the_commits_is_traced_and_a_full_queue_drops() {
        let (queue, _unread) = mpsc::channel(2);
        let mut exporter = Exporter { queue, commits_one_in: 0, dropped_spans: Counter::default() };
        for (one_in, expected) in [(0, 0..1), (1, 10_000..10_001), (100, 70..130)] {
            exporter.commits_one_in = one_in;
            let ids = (0..10_000).map(|nth| CommitId::new(BootId(9), 2 * nth + 1));
            let traced = ids.filter(|id| exporter.is_commit_traced(*id)).count();
            assert!(expected.contains(&traced), "one in {one_in}: {traced}");
        }
        for trace_id in 0..5 {
            exporter.enqueue_span(Span {
                trace_id,
                name: "",
                is_root: true,
                wall_us: (0, 0),
                attributes: Vec::new(),
            });
        }
        assert_eq!(exporter.dropped_spans.get(), 3);
    }
}
