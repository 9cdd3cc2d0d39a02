//! The HTTP pages of a node: for load balancers (`/master`, `/slave`, `/ready`), supervisors (`/health`), monitoring
//! (`/metrics`), scripts (`/status`) and people (`/`).
//!
//! All pages are made from the node's status, which is requested in the same way as by ctl, so they always agree. If a
//! node does not provide its status in time, all pages report that. No page changes anything.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header::CONTENT_TYPE};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::MethodRouter;
use packmaster_core::admin::model::Status;
use packmaster_core::admin::status::readiness::{
    Judgement, check_is_slave, check_own_health, is_master, is_ready,
};
use packmaster_core::delays::{CUT_OFF_MS, SWITCH_PATIENCE_MS};
use packmaster_proto::admin;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use super::monitor::NodeTelemetryState;
use super::page::{self as html, StatusPageContent};

type Result<T> = std::result::Result<T, NoStatus>;

/// Load balancers ask often and give up early, so a core that needs longer counts as failed.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two requests for the status while waiting for a switch of generations.
pub const ASK_AGAIN: Duration = Duration::from_millis(20);
/// Served separately from the page, so that the content security policy can forbid inline scripts.
const PAGE_SCRIPT: &str = include_str!("page.js");
const PAGE_STYLESHEET: &str = include_str!("page.css");
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A function that hands a request to the core, and returns its reply.
pub(crate) trait RequestFn: Fn(AdminRequest) -> <Self as RequestFn>::Reply {
    type Reply: Future<Output = AdminReply>;
}

impl<A: Fn(AdminRequest) -> F, F: Future<Output = AdminReply>> RequestFn for A {
    type Reply = F;
}

/// The pages. `send` hands a request to this node's core.
///
/// The caller limits how long a slow reader can delay a shutdown.
pub(crate) fn router<A, F>(send: A, monitor: Arc<NodeTelemetryState>) -> Router
where
    A: Fn(AdminRequest) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = AdminReply> + Send + 'static,
{
    let measured = monitor.clone();
    let metrics = move |State(send): State<A>| metrics_page(send, measured);
    let front = move |State(send): State<A>, Query(query): Query<PageQuery>| {
        front_page(send, monitor, query.minutes)
    };
    let script = async || ([(CONTENT_TYPE, "text/javascript; charset=utf-8")], PAGE_SCRIPT);
    let stylesheet = async || ([(CONTENT_TYPE, "text/css")], PAGE_STYLESHEET);
    let master =
        async |State(send): State<A>| probe_response(judge_with_retries(send, is_master).await);
    let ready =
        async |State(send): State<A>| probe_response(judge_with_retries(send, is_ready).await);
    let health = async |State(send): State<A>| answer_probe(send, check_own_health).await;
    let slave = async |State(send): State<A>, Query(wanted): Query<LagQuery>| {
        answer_probe(send, move |status| check_is_slave(status, wanted.lag_bytes_limit)).await
    };
    let status = async |State(send): State<A>| status_json_response(send).await;
    Router::new()
        .route("/", get_and_options_route(front))
        .route("/page.js", get_and_options_route(script))
        .route("/page.css", get_and_options_route(stylesheet))
        .route("/status", get_and_options_route(status))
        .route("/metrics", get_and_options_route(metrics))
        .route("/master", get_and_options_route(master))
        .route("/ready", get_and_options_route(ready))
        .route("/health", get_and_options_route(health))
        .route("/slave", get_and_options_route(slave))
        .with_state(send)
}

/// Accepts GET and HEAD, and OPTIONS, which some old load balancers use.
fn get_and_options_route<H, T, S>(handler: H) -> MethodRouter<S>
where
    H: axum::handler::Handler<T, S>,
    T: 'static,
    S: Clone + Send + Sync + 'static,
{
    axum::routing::get(handler.clone()).options(handler)
}

#[derive(Deserialize)]
struct LagQuery {
    /// A slave that lags by more bytes than this fails the check.
    #[serde(rename = "lag_bytes")]
    lag_bytes_limit: Option<u64>,
}

#[derive(Deserialize)]
struct PageQuery {
    /// The length of the time axis.
    minutes: Option<u64>,
}

/// Why there is no status. Then every page has status 503.
#[derive(Debug, thiserror::Error)]
pub enum NoStatus {
    #[error("the main loop of this node does not answer")]
    NoAnswer,
    /// The core has sent this message instead of a status.
    #[error("{0}")]
    Refused(String),
    #[error("cannot read the status: {0}")]
    Unreadable(serde_json::Error),
}

/// Answers a load balancer's check of whether to send clients to this node. Takes at most `CUT_OFF_MS`.
pub(crate) async fn judge_with_retries(
    send: impl RequestFn,
    question: fn(&Status) -> Judgement,
) -> Result<Judgement> {
    let began = Instant::now();
    loop {
        let in_time =
            timeout_at(began + Duration::from_millis(CUT_OFF_MS), request_status(&send)).await;
        let status = in_time.map_err(|_| NoStatus::NoAnswer)??;
        let may_wait = began.elapsed() < Duration::from_millis(SWITCH_PATIENCE_MS);
        match question(&status) {
            Err(why) if may_wait && why.is_passing(&status) => sleep(ASK_AGAIN).await,
            judgement => return Ok(judgement),
        }
    }
}

async fn answer_probe(send: impl RequestFn, judge: impl FnOnce(&Status) -> Judgement) -> Response {
    probe_response(request_status(send).await.map(|status| judge(&status)))
}

fn probe_response(answer: Result<Judgement>) -> Response {
    match answer {
        Ok(Ok(word)) => (StatusCode::OK, format!("{word}\n")).into_response(),
        Ok(Err(why)) => unavailable_response(why),
        Err(why) => unavailable_response(why),
    }
}

fn unavailable_response(why: impl Display) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response()
}

async fn status_json_response(send: impl RequestFn) -> Response {
    match request_from_core(send, Verb::Status(admin::Status::default())).await {
        Ok(reply) => ([(CONTENT_TYPE, "application/json")], reply.json).into_response(),
        Err(why) => unavailable_response(why),
    }
}

async fn metrics_page(send: impl RequestFn, monitor: Arc<NodeTelemetryState>) -> Response {
    match request_status(send).await {
        Ok(status) => {
            let text = monitor.render_metrics(Some(&status));
            ([(CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], text).into_response()
        }
        Err(why) => unavailable_response(why),
    }
}

async fn front_page(
    send: impl RequestFn,
    monitor: Arc<NodeTelemetryState>,
    chart_minutes: Option<u64>,
) -> Response {
    let history = request_json(&send, Verb::History(admin::History::default()));
    let settings = request_json(&send, Verb::ConfigShow(admin::ConfigShow {}));
    match tokio::try_join!(request_status(&send), history, settings) {
        Ok((report, history, settings)) => {
            let samples = super::lock(&monitor.status_samples).samples();
            let wall_us = super::wall_us();
            let page =
                StatusPageContent { report, history, settings, samples, wall_us, chart_minutes };
            Html(page.html()).into_response()
        }
        Err(why) => {
            let page = html::render_failure_page(&why.to_string());
            (StatusCode::SERVICE_UNAVAILABLE, Html(page)).into_response()
        }
    }
}

pub(super) async fn request_status(send: impl RequestFn) -> Result<Status> {
    request_json(send, Verb::Status(admin::Status::default())).await
}

async fn request_json<T: DeserializeOwned>(send: impl RequestFn, verb: Verb) -> Result<T> {
    let json = request_from_core(send, verb).await?.json;
    serde_json::from_slice(&json).map_err(NoStatus::Unreadable)
}

async fn request_from_core(send: impl RequestFn, verb: Verb) -> Result<AdminReply> {
    let request = AdminRequest { id: 0, asked_by: "http".to_owned(), verb: Some(verb) };
    let in_time = tokio::time::timeout(STATUS_TIMEOUT, send(request)).await;
    let reply = in_time.map_err(|_| NoStatus::NoAnswer)?;
    if reply.json.is_empty() { Err(NoStatus::Refused(reply.message)) } else { Ok(reply) }
}

#[cfg(test)]
mod tests;
