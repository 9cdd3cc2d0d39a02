//! The HTTP pages of a node: for load balancers (`/master`, `/slave`, `/ready`), supervisors (`/health`), monitoring
//! (`/metrics`), scripts (`/status`) and people (`/`).
//!
//! All pages are made from the node's status, which is requested in the same way as by ctl, so they always agree. If a
//! node does not provide its status in time, all pages report that. No page changes anything.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::MethodRouter;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::monitor::Monitor;
use super::page::{self as html, Page};
use crate::admin::model::{NodeStatus, Status};
use crate::proto::admin::admin_request::Verb;
use crate::proto::admin::{self, AdminReply, AdminRequest};

/// Load balancers ask often and give up early, so a core that needs longer counts as failed.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Not inside the page, so that browsers can be told to run nothing that is inside it.
const SCRIPT: &str = include_str!("page.js");
const STYLE: &str = include_str!("page.css");
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The pages. `ask` sends a request to this node's core.
///
/// The caller limits how long a slow reader can delay a shutdown.
pub fn router<A, F>(ask: A, monitor: Arc<Monitor>) -> Router
where
    A: Fn(AdminRequest) -> F + Clone + Send + Sync + 'static,
    F: Future<Output = AdminReply> + Send + 'static,
{
    let measured = monitor.clone();
    let metrics = move |State(ask): State<A>| metrics_page(ask, measured);
    let front = move |State(ask): State<A>, Query(shown): Query<Shown>| {
        front_page(ask, monitor, shown.minutes)
    };
    Router::new()
        .route("/", page(front))
        .route(
            "/page.js",
            page(async || ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], SCRIPT)),
        )
        .route("/page.css", page(async || ([(header::CONTENT_TYPE, "text/css")], STYLE)))
        .route("/status", page(async |State(ask): State<A>| raw_status(ask).await))
        .route("/metrics", page(metrics))
        .route("/master", page(async |State(ask): State<A>| judge(ask, is_master).await))
        .route("/ready", page(async |State(ask): State<A>| judge(ask, is_ready).await))
        .route("/health", page(async |State(ask): State<A>| judge(ask, is_sound).await))
        .route(
            "/slave",
            page(async |State(ask): State<A>, Query(wanted): Query<Wanted>| {
                judge(ask, move |status| is_slave(status, wanted.lag_bytes)).await
            }),
        )
        .with_state(ask)
}

/// Accepts GET and HEAD, and OPTIONS, which some old load balancers use.
fn page<H, T, S>(handler: H) -> MethodRouter<S>
where
    H: axum::handler::Handler<T, S>,
    T: 'static,
    S: Clone + Send + Sync + 'static,
{
    axum::routing::get(handler.clone()).options(handler)
}

#[derive(Deserialize)]
struct Wanted {
    /// A slave that is further behind does not count.
    lag_bytes: Option<u64>,
}

#[derive(Deserialize)]
struct Shown {
    /// The length of the time axis.
    minutes: Option<u64>,
}

/// `Ok` gives status 200 and `Err` 503. The text is for people.
pub(crate) type Judgement = Result<&'static str, Unavailable>;

/// Why a page has status 503.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unavailable {
    #[error("this node is a witness, and serves no clients")]
    Witness,
    #[error("the core of this node does not answer")]
    NoAnswer,
    /// The core has sent this message instead of a status.
    #[error("{0}")]
    Refused(String),
    #[error("cannot read the status: {0}")]
    Unreadable(serde_json::Error),
    #[error("{0} is not a member")]
    NotMember(String),
    #[error("no master is open")]
    NoMaster,
    #[error("{0} is master")]
    OtherMaster(String),
    #[error("this node is drained")]
    Drained,
    #[error("this is the master")]
    IsMaster,
    #[error("not in step: {0}")]
    NotInStep(String),
    #[error("{0} bytes behind")]
    Behind(u64),
    /// The node is quarantined or failing, and has this state.
    #[error("{0}")]
    Unsound(String),
}

async fn judge<A, F>(ask: A, judge: impl FnOnce(&Status) -> Judgement) -> Response
where
    A: Fn(AdminRequest) -> F,
    F: Future<Output = AdminReply>,
{
    let judgement = match status(ask).await {
        Ok(status) => judge(&status),
        Err(why) => Err(why),
    };
    match judgement {
        Ok(word) => (StatusCode::OK, format!("{word}\n")).into_response(),
        Err(why) => unavailable(why),
    }
}

fn unavailable(why: Unavailable) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response()
}

fn own(status: &Status) -> Result<&NodeStatus, Unavailable> {
    status.own().ok_or_else(|| Unavailable::NotMember(status.answered_by.clone()))
}

pub(crate) fn is_master(status: &Status) -> Judgement {
    match &status.master {
        Some(master) if *master == status.answered_by => Ok("open master"),
        Some(master) => Err(Unavailable::OtherMaster(master.clone())),
        None => Err(Unavailable::NoMaster),
    }
}

pub(crate) fn is_slave(status: &Status, lag_bytes: Option<u64>) -> Judgement {
    let own = own(status)?;
    if is_master(status).is_ok() {
        return Err(Unavailable::IsMaster);
    }
    if own.role == "witness" {
        return Err(Unavailable::Witness);
    }
    if is_drained(status) {
        return Err(Unavailable::Drained);
    }
    if !own.in_step {
        return Err(Unavailable::NotInStep(own.state.clone()));
    }
    match lag_bytes {
        Some(most) if own.lag.bytes > most => Err(Unavailable::Behind(own.lag.bytes)),
        _ => Ok("slave in step"),
    }
}

/// A drained master serves until it has handed over.
fn is_drained(status: &Status) -> bool {
    status.maintenance.drained.contains(&status.answered_by) && is_master(status).is_err()
}

/// Whether this node serves its clients at present.
pub(crate) fn is_ready(status: &Status) -> Judgement {
    let own = own(status)?;
    match (own.in_step, &status.master) {
        _ if own.role == "witness" => Err(Unavailable::Witness),
        _ if is_drained(status) => Err(Unavailable::Drained),
        (true, Some(_)) => Ok("ready"),
        (_, None) => Err(Unavailable::NoMaster),
        (false, _) => Err(Unavailable::NotInStep(own.state.clone())),
    }
}

/// Whether this node itself works, whatever the state of the cluster.
pub(crate) fn is_sound(status: &Status) -> Judgement {
    let own = own(status)?;
    match own.quarantined.as_ref().or(own.failing.as_ref()) {
        Some(_) => Err(Unavailable::Unsound(own.state.clone())),
        None => Ok("sound"),
    }
}

async fn raw_status<A, F>(ask: A) -> Response
where
    A: Fn(AdminRequest) -> F,
    F: Future<Output = AdminReply>,
{
    match reply(ask, Verb::Status(admin::Status {})).await {
        Ok(reply) => ([(header::CONTENT_TYPE, "application/json")], reply.json).into_response(),
        Err(why) => unavailable(why),
    }
}

async fn metrics_page<A, F>(ask: A, monitor: Arc<Monitor>) -> Response
where
    A: Fn(AdminRequest) -> F,
    F: Future<Output = AdminReply>,
{
    match status(ask).await {
        Ok(status) => {
            let text = monitor.metrics(Some(&status));
            ([(header::CONTENT_TYPE, PROMETHEUS)], text).into_response()
        }
        Err(why) => unavailable(why),
    }
}

async fn front_page<A, F>(ask: A, monitor: Arc<Monitor>, minutes: Option<u64>) -> Response
where
    A: Fn(AdminRequest) -> F,
    F: Future<Output = AdminReply>,
{
    let history = read(&ask, Verb::History(admin::History::default()));
    let settings = read(&ask, Verb::ConfigShow(admin::ConfigShow {}));
    match tokio::try_join!(status(&ask), history, settings) {
        Ok((status, history, settings)) => {
            let (samples, wall_us) = (super::lock(&monitor.timeline).samples(), super::wall_us());
            Html(Page { status, history, settings, samples, wall_us, minutes }.html())
                .into_response()
        }
        Err(why) => {
            (StatusCode::SERVICE_UNAVAILABLE, Html(html::failure(&why.to_string()))).into_response()
        }
    }
}

pub(super) async fn status<A, F>(ask: A) -> Result<Status, Unavailable>
where
    A: Fn(AdminRequest) -> F,
    F: Future<Output = AdminReply>,
{
    read(ask, Verb::Status(admin::Status {})).await
}

async fn read<T: DeserializeOwned, A, F>(ask: A, verb: Verb) -> Result<T, Unavailable>
where
    A: Fn(AdminRequest) -> F,
    F: Future<Output = AdminReply>,
{
    let json = reply(ask, verb).await?.json;
    serde_json::from_slice(&json).map_err(Unavailable::Unreadable)
}

async fn reply<A, F>(ask: A, verb: Verb) -> Result<AdminReply, Unavailable>
where
    A: Fn(AdminRequest) -> F,
    F: Future<Output = AdminReply>,
{
    let request = AdminRequest { id: 0, asked_by: "http".to_owned(), verb: Some(verb) };
    let in_time = tokio::time::timeout(ANSWER_MAX, ask(request)).await;
    let reply = in_time.map_err(|_| Unavailable::NoAnswer)?;
    match reply.json.is_empty() {
        true => Err(Unavailable::Refused(reply.message)),
        false => Ok(reply),
    }
}

#[cfg(test)]
#[path = "http_tests.rs"]
mod tests;
