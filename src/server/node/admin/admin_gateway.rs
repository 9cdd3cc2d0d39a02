//! Passes requests of administrators, from `ctl` or the HTTP pages, to the core, and its answers back.

use std::collections::HashMap;
use std::mem::DropGuard;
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

use super::enrolment::{EnrolmentService, answer_administrator, remove_ca_key_holder};
use super::restore::RestoreHandler;
use crate::node::clients::connections::SharedClientState;
use crate::node::datadir::salvage::SalvageHandler;
use crate::runtime::reactor::InputSender;
use crate::system::lock;
use crate::telemetry::monitor::NodeTelemetryState;

/// The core normally answers much earlier, if only with an error. This limit is for a core that hangs.
const CORE_REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Passes each request of an administrator to the core or to its handler, and returns the reply.
#[derive(Clone)]
pub(crate) struct AdminGateway(Arc<SharedGatewayState>);

struct SharedGatewayState {
    to_core: InputSender,
    telemetry: OnceLock<Arc<NodeTelemetryState>>,
    salvage_handler: OnceLock<Arc<SalvageHandler>>,
    restore_handler: OnceLock<Arc<RestoreHandler>>,
    is_closed: AtomicBool,
    enrolment_service: OnceLock<Arc<EnrolmentService>>,
    durus_client_state: OnceLock<Arc<SharedClientState>>,
    next_request_id: AtomicU64,
    reply_senders_by_request: Mutex<HashMap<u64, oneshot::Sender<AdminReply>>>,
}

impl AdminGateway {
    pub fn new(to_core: InputSender) -> AdminGateway {
        AdminGateway(Arc::new(SharedGatewayState {
            to_core,
            telemetry: OnceLock::new(),
            salvage_handler: OnceLock::new(),
            restore_handler: OnceLock::new(),
            is_closed: AtomicBool::new(false),
            enrolment_service: OnceLock::new(),
            durus_client_state: OnceLock::new(),
            next_request_id: AtomicU64::new(1),
            reply_senders_by_request: Mutex::default(),
        }))
    }

    /// From now on, `monitor` answers requests for the log and the metrics.
    pub(crate) fn set_monitor(&self, monitor: Arc<NodeTelemetryState>) {
        self.0.telemetry.get_or_init(|| monitor);
    }

    pub(in crate::node) fn set_salvage_handler(&self, handler: Arc<SalvageHandler>) {
        self.0.salvage_handler.get_or_init(|| handler);
    }

    pub(in crate::node) fn set_restore_handler(&self, handler: Arc<RestoreHandler>) {
        self.0.restore_handler.get_or_init(|| handler);
    }

    pub(in crate::node) fn set_enrolment_service(&self, enrolment: Arc<EnrolmentService>) {
        self.0.enrolment_service.get_or_init(|| enrolment);
    }

    /// From now on, administrators can open sessions on `port`.
    pub(in crate::node) fn set_durus_client_state(&self, port: Arc<SharedClientState>) {
        self.0.durus_client_state.get_or_init(|| port);
    }

    pub(in crate::node) fn durus_client_state(&self) -> Option<Arc<SharedClientState>> {
        self.0.durus_client_state.get().cloned()
    }

    /// The handler for invitations and certificates; None for a node that was configured by hand.
    pub(in crate::node) fn enrolment(&self) -> Option<&Arc<EnrolmentService>> {
        self.0.enrolment_service.get()
    }

    /// Sends a request to the core and waits for the answer.
    pub async fn ask(&self, message: AdminRequest) -> AdminReply {
        match self.try_answer_without_core(&message).await {
            Some(reply) => AdminReply { id: message.id, ..reply },
            None => self.ask_core(message).await,
        }
    }

    /// None if the request is for the core, or if this process lacks its handler, as a proxy does.
    async fn try_answer_without_core(&self, message: &AdminRequest) -> Option<AdminReply> {
        let SharedGatewayState { salvage_handler, restore_handler, telemetry, .. } = &*self.0;
        match (handler_of(message), message.verb.as_ref()?) {
            (AdminHandlerKind::Salvage, Verb::Salvage(request)) => {
                Some(salvage_handler.get()?.answer(message, request).await)
            }
            (AdminHandlerKind::RestorePlan, Verb::PlanRestore(plan)) => {
                Some(restore_handler.get()?.start_or_poll_plan(*plan, self))
            }
            (AdminHandlerKind::RestorePlan, Verb::Upload(upload)) => {
                Some(restore_handler.get()?.receive_upload_part(upload.clone()).await)
            }
            (AdminHandlerKind::Enrolment, Verb::Enrol(order)) => {
                Some(answer_administrator(self, message, order).await)
            }
            (_, Verb::RemoveMember(remove)) => remove_ca_key_holder(self, message, remove).await,
            (AdminHandlerKind::Telemetry, _) => {
                telemetry.get()?.answer(message, |message| self.ask_core(message)).await
            }
            (AdminHandlerKind::Archive, Verb::ArchiveTurn(_)) => {
                Some(refusal(0, "only the node itself reports on the archive"))
            }
            (_, Verb::NameClient(_)) => Some(refusal(0, "only the node itself names its clients")),
            _ => None,
        }
    }

    pub(super) async fn ask_core(&self, message: AdminRequest) -> AdminReply {
        self.ask_core_with_timeout(message, CORE_REPLY_TIMEOUT).await
    }

    async fn ask_core_with_timeout(&self, message: AdminRequest, within: Duration) -> AdminReply {
        let request = self.0.next_request_id.fetch_add(1, Ordering::Relaxed);
        let id = message.id;
        let (answer, answered) = oneshot::channel();
        lock(&self.0.reply_senders_by_request).insert(request, answer);
        // Removes the request when its sender no longer waits for the answer.
        let _waiting = DropGuard::new(request, |request| {
            lock(&self.0.reply_senders_by_request).remove(&request);
        });
        self.0.to_core.put(Input::Admin { request, message });
        match timeout(within, answered).await {
            Ok(Ok(reply)) => reply,
            // There was no answer, or the node is shutting down.
            _ => AdminReply {
                id,
                outcome: Outcome::Unknown.into(),
                message:
                    "the node did not answer in time, or is shutting down; the request may still be carried out: see \
                     `packmaster status`"
                        .into(),
                ..AdminReply::default()
            },
        }
    }

    /// Passes the core's answer to the sender of the request, if that still waits.
    pub fn answer(&self, request: u64, reply: AdminReply) {
        let waiting = lock(&self.0.reply_senders_by_request).remove(&request);
        if let Some(answer) = waiting {
            // Fails if the sender has just stopped waiting.
            let _ = answer.send(reply);
        }
    }

    /// Ends all waits at shutdown.
    pub fn close(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
        lock(&self.0.reply_senders_by_request).clear();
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
        let reply = gateway.ask_core_with_timeout(request, Duration::from_millis(1)).await;
        assert_eq!((reply.id, reply.outcome()), (5, Outcome::Unknown));
        assert!(lock(&gateway.0.reply_senders_by_request).is_empty());
    }
}
