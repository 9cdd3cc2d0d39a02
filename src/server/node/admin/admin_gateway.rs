//! Passes requests of administrators, from `ctl` or the HTTP pages, to the core, and its answers back.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use packmaster_core::admin::dispatch::{AdminHandlerKind, handler_of};
use packmaster_core::admin::refusal;
use packmaster_core::node::io::Input;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::enrolment::{EnrolmentService, answer_administrator, remove_member};
use super::restore::RestoreHandler;
use crate::node::clients::client_names::ClientNames;
use crate::node::clients::connections::SharedClientState;
use crate::node::datadir::salvage::SalvageHandler;
use crate::runtime::reactor::InputSender;
use crate::system::lock;
use crate::telemetry::monitor::NodeTelemetryState;

/// The core normally answers much earlier, if only with an error. This limit is for a core that hangs.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// Passes each request of an administrator to the core or to its handler, and returns the reply.
#[derive(Clone)]
pub struct AdminGateway(Arc<SharedGatewayState>);

struct SharedGatewayState {
    to_core: InputSender,
    monitor: OnceLock<Arc<NodeTelemetryState>>,
    salvage: OnceLock<Arc<SalvageHandler>>,
    restore: OnceLock<Arc<RestoreHandler>>,
    is_closed: AtomicBool,
    enrolment: OnceLock<Arc<EnrolmentService>>,
    durus: OnceLock<Arc<SharedClientState>>,
    next: AtomicU64,
    names: ClientNames,
    waiting: Mutex<HashMap<u64, oneshot::Sender<AdminReply>>>,
}

/// Removes a request when its sender no longer waits for the answer.
struct RequestGuard {
    inner: Arc<SharedGatewayState>,
    request: u64,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        lock(&self.inner.waiting).remove(&self.request);
    }
}

impl AdminGateway {
    pub fn new(to_core: InputSender) -> AdminGateway {
        AdminGateway(Arc::new(SharedGatewayState {
            to_core,
            monitor: OnceLock::new(),
            salvage: OnceLock::new(),
            restore: OnceLock::new(),
            is_closed: AtomicBool::new(false),
            enrolment: OnceLock::new(),
            durus: OnceLock::new(),
            next: AtomicU64::new(1),
            names: ClientNames::default(),
            waiting: Mutex::default(),
        }))
    }

    /// From now on, `monitor` answers requests for the log and the metrics.
    pub fn set_monitor(&self, monitor: Arc<NodeTelemetryState>) {
        self.0.monitor.get_or_init(|| monitor);
    }

    pub(in crate::node) fn set_salvage(&self, handler: Arc<SalvageHandler>) {
        self.0.salvage.get_or_init(|| handler);
    }

    pub(in crate::node) fn set_restore(&self, handler: Arc<RestoreHandler>) {
        self.0.restore.get_or_init(|| handler);
    }

    pub(in crate::node) fn set_enrolment(&self, enrolment: Arc<EnrolmentService>) {
        self.0.enrolment.get_or_init(|| enrolment);
    }

    /// From now on, administrators can open sessions on `port`.
    pub(in crate::node) fn set_durus(&self, port: Arc<SharedClientState>) {
        self.0.durus.get_or_init(|| port);
    }

    pub(in crate::node) fn durus(&self) -> Option<Arc<SharedClientState>> {
        self.0.durus.get().cloned()
    }

    /// The handler for invitations and certificates; None for a node that was configured by hand.
    pub(in crate::node) fn enrolment(&self) -> Option<&Arc<EnrolmentService>> {
        self.0.enrolment.get()
    }

    /// Sends a request to the core and waits for the answer.
    pub async fn ask(&self, message: AdminRequest) -> AdminReply {
        match self.answer_in_shell(&message).await {
            Some(reply) => AdminReply { id: message.id, ..reply },
            None => self.ask_core(message).await,
        }
    }

    /// None if the request is for the core, or if this process lacks its handler, as a proxy does.
    async fn answer_in_shell(&self, message: &AdminRequest) -> Option<AdminReply> {
        let SharedGatewayState { salvage, restore, monitor, .. } = &*self.0;
        match (handler_of(message), message.verb.as_ref()?) {
            (AdminHandlerKind::Salvage, Verb::Salvage(request)) => {
                Some(salvage.get()?.answer(message, request).await)
            }
            (AdminHandlerKind::RestorePlan, Verb::PlanRestore(plan)) => {
                Some(restore.get()?.plan(*plan, self))
            }
            (AdminHandlerKind::RestorePlan, Verb::Upload(upload)) => {
                Some(restore.get()?.upload(upload.clone()).await)
            }
            (AdminHandlerKind::Enrolment, Verb::Enrol(order)) => {
                Some(answer_administrator(self, message, order).await)
            }
            (_, Verb::RemoveMember(remove)) => remove_member(self, message, remove).await,
            (AdminHandlerKind::Telemetry, _) => {
                monitor.get()?.answer(message, |message| self.ask_core(message)).await
            }
            (AdminHandlerKind::Archive, Verb::ArchiveTurn(_)) => {
                Some(refusal(0, "only the node itself reports on the archive"))
            }
            _ => None,
        }
    }

    pub(super) async fn ask_core(&self, message: AdminRequest) -> AdminReply {
        self.ask_within(message, ANSWER_WITHIN).await
    }

    async fn ask_within(&self, message: AdminRequest, within: Duration) -> AdminReply {
        let request = self.0.next.fetch_add(1, Ordering::Relaxed);
        let id = message.id;
        let is_top = matches!(message.verb, Some(Verb::Top(_)));
        let (answer, answered) = oneshot::channel();
        lock(&self.0.waiting).insert(request, answer);
        let _waiting = RequestGuard { inner: self.0.clone(), request };
        self.0.to_core.put(Input::Admin { request, message });
        match timeout(within, answered).await {
            Ok(Ok(reply)) if is_top => self.0.names.add_to_top_reply(reply),
            Ok(Ok(reply)) => reply,
            // There was no answer, or the node is shutting down.
            _ => AdminReply {
                id,
                outcome: Outcome::Unknown.into(),
                message:
                    "the node did not answer in time, or is shutting down; the request may still be carried out: see \
                     `packmaster ctl status`"
                        .into(),
                ..AdminReply::default()
            },
        }
    }

    /// Passes the core's answer to the sender of the request, if that still waits.
    pub fn answer(&self, request: u64, reply: AdminReply) {
        let waiting = lock(&self.0.waiting).remove(&request);
        if let Some(answer) = waiting {
            // Fails if the sender has just stopped waiting.
            let _ = answer.send(reply);
        }
    }

    /// The table of client names, which are added to answers about clients.
    pub fn client_names(&self) -> ClientNames {
        self.0.names.clone()
    }

    /// Ends all waits at shutdown.
    pub fn close(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
        lock(&self.0.waiting).clear();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answers_reach_the_sender_and_a_missing_one_is_unknown() {
        let (to_core, _inputs) = InputSender::channel().unwrap();
        let gateway = AdminGateway::new(to_core);
        let asked = gateway.ask(AdminRequest { id: 9, ..AdminRequest::default() });
        let answering = async {
            tokio::task::yield_now().await;
            gateway.answer(7, AdminReply::default());
            gateway.answer(1, AdminReply { id: 9, message: "yes".into(), ..AdminReply::default() });
        };
        let (reply, ()) = tokio::join!(asked, answering);
        assert_eq!((reply.id, reply.message.as_str()), (9, "yes"));

        let request = AdminRequest { id: 5, ..AdminRequest::default() };
        let reply = gateway.ask_within(request, Duration::from_millis(1)).await;
        assert_eq!((reply.id, reply.outcome()), (5, Outcome::Unknown));
        assert!(lock(&gateway.0.waiting).is_empty());
    }
}
