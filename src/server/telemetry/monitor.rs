//! What the HTTP pages and `ctl` need besides the status: measures, the timeline of the last hour, and the log.

use std::sync::{Arc, Mutex};

use packmaster_core::admin::model::Status;
use packmaster_core::admin::{data_reply, done_reply};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest};
use slog::{Logger, info};
use tokio::sync::oneshot;

use super::authors::AuthorLog;
use super::log::{Logging, SharedLogState, TelemetryError};
use super::metrics::{self, EventMetrics, Exposition};
use super::observer::{Observer, TelemetrySinks};
use super::otlp::Exporter;
use super::timeline::{SAMPLE_INTERVAL, Timeline};
use super::{http, lock, wall_us};
use crate::config::Config;

/// Adds the metrics of other parts of the process.
type ExtraMetrics = Box<dyn Fn(&mut Exposition) + Send + Sync>;

/// Holds a node's metrics, timeline and log state, for the HTTP pages and `ctl`.
pub(crate) struct NodeTelemetryState {
    pub(super) event_metrics: Arc<EventMetrics>,
    pub(super) status_samples: Mutex<Timeline>,
    authors: Arc<AuthorLog>,
    log_state: Arc<SharedLogState>,
    log: Logger,
    add_extra_metrics: ExtraMetrics,
}

impl NodeTelemetryState {
    /// Creates the monitor, and the observer that feeds it from the core's thread. Needs a Tokio runtime.
    pub fn start(
        config: &Config,
        logging: &Logging,
        more: ExtraMetrics,
    ) -> Result<(Arc<NodeTelemetryState>, Observer), TelemetryError> {
        let control = logging.control.clone();
        let log = logging.log.clone();
        let node = &config.me().name;
        let authors = AuthorLog::new(config.data.clone());
        tokio::spawn(authors.clone().write_in_background());
        let monitor = NodeTelemetryState::new(authors.clone(), control.clone(), log.clone(), more);
        metrics::install_fsync_observer();
        let metrics = monitor.event_metrics.clone();
        let dropped = &metrics.spans_dropped;
        let export =
            |otlp| Exporter::start(otlp, &config.cluster, node, dropped.clone(), log.clone());
        let traces = config.log.otlp.as_ref().map(export).transpose()?;
        Ok((
            monitor,
            Observer::new(
                node,
                TelemetrySinks { metrics, log, control, traces, authors: Some(authors) },
            ),
        ))
    }

    pub(super) fn new(
        authors: Arc<AuthorLog>,
        log_state: Arc<SharedLogState>,
        log: Logger,
        add_extra_metrics: ExtraMetrics,
    ) -> Arc<NodeTelemetryState> {
        Arc::new(NodeTelemetryState {
            event_metrics: Arc::default(),
            status_samples: Mutex::default(),
            authors,
            log_state,
            log,
            add_extra_metrics,
        })
    }

    /// Fills the timeline until the sender of `ends` is dropped. `send` hands a request to the core; while the core
    /// does not answer, the timeline has a gap.
    pub async fn sample<F: Future<Output = AdminReply>>(
        self: Arc<Self>,
        send: impl Fn(AdminRequest) -> F,
        mut ends: oneshot::Receiver<()>,
    ) {
        while tokio::time::timeout(SAMPLE_INTERVAL, &mut ends).await.is_err() {
            if let Ok(status) = http::request_status(&send).await {
                lock(&self.status_samples).add_sample(wall_us(), &status);
                lock(&self.event_metrics.slow_commits).on_status(&status, &self.log);
            }
        }
    }

    /// Answers requests for the log, the metrics and authors, even if the core hangs. None for any other request.
    pub async fn answer<F: Future<Output = AdminReply>>(
        &self,
        request: &AdminRequest,
        send: impl Fn(AdminRequest) -> F,
    ) -> Option<AdminReply> {
        let id = request.id;
        match request.verb.as_ref()? {
            Verb::ReadLog(wanted) => Some(self.log_state.answer_read_log(id, wanted)),
            Verb::SetLogLevel(wanted) => {
                let room = if wanted.room.is_empty() { "all" } else { &wanted.room };
                info!(self.log, "a log level was requested"; "room" => room, "level" => &wanted.level,
                    "seconds" => wanted.for_seconds, "asked_by" => &request.asked_by);
                Some(self.log_state.answer_set_log_level(id, wanted))
            }
            Verb::ListAuthors(wanted) => {
                let (authors, ids) = (self.authors.clone(), wanted.commit_ids.clone());
                let list = tokio::task::spawn_blocking(move || authors.list(ids.as_chunks().0));
                Some(data_reply(id, &list.await.ok()?))
            }
            Verb::Metrics(_) => {
                let text = self.render_metrics(http::request_status(send).await.ok().as_ref());
                Some(AdminReply { data: text.into(), ..done_reply(id, String::new(), Vec::new()) })
            }
            _ => None,
        }
    }

    pub(super) fn render_metrics(&self, status: Option<&Status>) -> String {
        let mut out = Exposition::default();
        if let Some(status) = status {
            metrics::status::add_status_metrics(status, &mut out);
        }
        (self.add_extra_metrics)(&mut out);
        crate::metrics! { out;
            "log_suppressed_total", "Log lines that a rate limit has dropped."
                => self.log_state.suppressed_line_count();
        }
        metrics::process::add_process_metrics(self.event_metrics.started_wall_us, &mut out);
        out.text(&*self.event_metrics)
    }
}
