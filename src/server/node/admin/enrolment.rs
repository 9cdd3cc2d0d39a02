//! Enrolment in a node that `serve` or `join` has created. It answers the `requests` of administrators and the
//! `callers` of the enrolment endpoint, keeps certificates current in the `background`, and has the node admitted
//! (`joining`). `sharing` merges its ledger with those of the other members. `recovery` and `moving` bring the node
//! back when the members refuse it or cannot find it, and `clocks` finds out whether a wrong clock is the reason.
//! `removal` keeps the CA key in the cluster, and `refusals` notices callers of another cluster. The `console` says
//! when the node is ready.

mod background;
mod callers;
mod clocks;
mod console;
mod joining;
mod moving;
mod recovery;
mod refusals;
mod removal;
mod requests;
mod sharing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

pub(in crate::node) use background::run_background;
pub(in crate::node) use callers::{EnrolmentCaller, EnrolmentMessage, answer_caller};
pub(in crate::node) use joining::{ask_for_admission, is_joining, why_not_admitted};
use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_core::admin::status::authority::running_holders;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{self, AdminRequest, Outcome};
use packmaster_proto::control::{ClockReading, OddityKind};
use packmaster_proto::entry::Reply;
pub(super) use removal::remove_ca_key_holder;
pub(super) use requests::answer_administrator;
use slog::Logger;
use tokio::sync::{Notify, mpsc, oneshot};

use super::admin_gateway::AdminGateway;
use crate::bound_fs;
use crate::config::Config;
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::issuer::Issuer;
use crate::enrolment::key_disks::KeyDisks;
use crate::enrolment::ledger::EnrolmentLedger;
use crate::enrolment::{EnrolmentError, Result, copy, renewal};
use crate::security::{ReloadableTlsCredentials, TransportSecurity, entry};
use crate::system::lock;
use crate::telemetry::parse_status;

/// A request that the peer port listen at another address, with the channel for the result.
pub(in crate::node) type Move = (String, oneshot::Sender<std::io::Result<()>>);

/// A node's enrolment service: it handles invitations, and keeps certificates current.
pub(crate) struct EnrolmentService {
    directory: EnrolmentDirectory,
    credentials: Arc<ReloadableTlsCredentials>,
    issuer: Mutex<Issuer>,
    /// The node's peer port is on loopback, and also accepts the users of its host without TLS.
    is_loopback_only: AtomicBool,
    /// As in the node's `Exposure`.
    has_only_sockets: bool,
    /// Wakes the background work when the ledger has news for the status.
    ledger_news: Notify,
    configured_client_address: String,
    /// The peer address in the configuration. `new_peer_address` has the new one if it has changed since the start.
    configured_peer_address: String,
    new_peer_address: Mutex<Option<String>>,
    /// For each member's id: the hash of this node's ledger when the two were last merged.
    last_shared_ledger_hashes: Mutex<BTreeMap<u64, String>>,
    /// New addresses that members have announced while the cluster had no majority, by their ids.
    announced_member_addresses: Mutex<BTreeMap<u64, String>>,
    /// The ids and addresses of processes that have announced themselves while their member answered elsewhere.
    member_copy_addresses: Mutex<BTreeSet<(u64, String)>>,
    /// The addresses at which this node has reached nodes that join, by their names.
    joining_node_addresses: Mutex<BTreeMap<String, String>>,
    /// The clocks of the members that run, but have no connection with this node.
    member_clock_readings: Mutex<Vec<ClockReading>>,
    refused_handshakes: Mutex<refusals::RefusedHandshakes>,
    peer_port_move_channel: (mpsc::Sender<Move>, tokio::sync::Mutex<mpsc::Receiver<Move>>),
    /// Held while an order is carried out. `refusal_delay_lock` is held while a wrong token waits for its refusal.
    admin_order_lock: tokio::sync::Mutex<()>,
    refusal_delay_lock: tokio::sync::Mutex<()>,
    log: Logger,
}

impl EnrolmentService {
    /// Sets up enrolment for this node; None if the node was configured by hand.
    pub(in crate::node) fn new_if_enrolled(
        config: &Config,
        guard: &TransportSecurity,
        has_only_sockets: bool,
        log: &Logger,
    ) -> Result<Option<Arc<EnrolmentService>>> {
        let Some(home) = EnrolmentDirectory::from_node_config(config) else { return Ok(None) };
        let TransportSecurity::Tls { keys, .. } = guard else { return Ok(None) };
        let is_on_loopback =
            config.listen.peer.parse().is_ok_and(|address: SocketAddr| address.ip().is_loopback());
        let (sender, receiver) = mpsc::channel(1);
        keys.enable_enrolment();
        Ok(Some(Arc::new(EnrolmentService {
            credentials: keys.clone(),
            issuer: Mutex::new(Issuer::new(home.clone())),
            is_loopback_only: AtomicBool::new(home.metadata()?.is_private && is_on_loopback),
            directory: home,
            has_only_sockets,
            ledger_news: Notify::new(),
            configured_client_address: config.me().durus.clone(),
            configured_peer_address: config.me().peer.clone(),
            new_peer_address: Mutex::default(),
            last_shared_ledger_hashes: Mutex::default(),
            announced_member_addresses: Mutex::default(),
            member_copy_addresses: Mutex::default(),
            joining_node_addresses: Mutex::default(),
            member_clock_readings: Mutex::default(),
            refused_handshakes: Mutex::default(),
            peer_port_move_channel: (sender, receiver.into()),
            admin_order_lock: Default::default(),
            refusal_delay_lock: Default::default(),
            log: log.clone(),
        })))
    }

    /// Records that a TLS handshake on the peer port has failed because one side refused the other.
    pub(in crate::node) fn record_refused_handshake(&self, caller: IpAddr) {
        lock(&self.refused_handshakes).record_failure(caller, Instant::now());
    }

    fn original(&self) -> Option<EnrolmentDirectory> {
        copy::original_of_running(&self.directory)
    }

    /// Why this node serves no proxy and issues no certificate, which its original would accept too.
    pub(in crate::node) fn refusal_of_copy(&self) -> Option<String> {
        let notice = copy::notice(&self.directory, &self.original()?);
        Some(format!(
            "{notice}, so it takes no proxies and no new hosts: see `packmaster status` there"
        ))
    }

    pub(in crate::node) fn is_loopback_only(&self) -> bool {
        self.is_loopback_only.load(Ordering::SeqCst)
    }

    /// Whether the process at `peer` has announced itself as this member while the member answered elsewhere.
    pub(in crate::node) fn is_copy(&self, member: u64, peer: &str) -> bool {
        lock(&self.member_copy_addresses).contains(&(member, peer.to_owned()))
    }

    pub(in crate::node) fn new_peer_address(&self) -> Option<String> {
        lock(&self.new_peer_address).clone()
    }

    /// The address at which this node listens for the others. The cluster may not have agreed on it yet.
    fn own_peer_address(&self, status: &Status) -> String {
        let agreed =
            status.own_node().filter(|own| own.in_step).map(|own| own.addresses.peer.clone());
        self.new_peer_address().or(agreed).unwrap_or_else(|| self.configured_peer_address.clone())
    }

    /// The TLS settings for a call to another member, with this node's present certificate.
    fn client_tls(&self) -> Arc<rustls::ClientConfig> {
        entry::certified_client_config(&self.credentials.get())
    }

    /// Stores the reply of a holder of the CA key, and uses the new certificate if it has one.
    fn apply_refresh_reply(&self, reply: &Reply) -> Result<()> {
        let is_new = renewal::store_refresh_reply(&self.directory, reply)?;
        renewal::use_files(&self.credentials, is_new, &self.log)
    }

    /// Changes the ledger's record of the disks with a CA key, and has the result reported and shared at once.
    fn change_key_disks<T>(&self, change: impl FnOnce(&mut KeyDisks) -> Result<T>) -> Result<T> {
        let done = EnrolmentLedger::update_on_disk(&self.directory, |ledger| {
            change(&mut ledger.key_disks)
        })?;
        self.ledger_news.notify_one();
        Ok(done)
    }

    /// Waits for the next request to move the peer port, for the task that accepts there. It can be cancelled.
    pub(in crate::node) async fn next_peer_port_move(&self) -> Move {
        self.peer_port_move_channel.1.lock().await.recv().await.expect("this has a sender")
    }

    /// Runs `work`, which reads files or waits for other nodes, on a thread that may block. Refuses it while the
    /// path of the node's directory leads elsewhere.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&EnrolmentService) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let this = self.clone();
        let checked_work = move || match bound_fs::check(this.directory.path()) {
            Ok(()) => work(&this),
            Err(why) => Err(EnrolmentError::NotNow(why.to_string())),
        };
        let done = tokio::task::spawn_blocking(checked_work).await;
        done.unwrap_or_else(|_| Err(EnrolmentError::NotNow("the node is stopping".to_owned())))
    }
}

async fn ask_core(gateway: &AdminGateway, asked_by: &str, verb: Verb) -> Result<bytes::Bytes> {
    let request = AdminRequest { id: 1, asked_by: asked_by.to_owned(), verb: Some(verb) };
    let reply = gateway.ask_core(request).await;
    match reply.outcome() {
        Outcome::Done => Ok(reply.json),
        _ => Err(EnrolmentError::NotNow(reply.message)),
    }
}

async fn fetch_status(gateway: &AdminGateway) -> Result<Status> {
    let request = admin::Status { with_configured_members: true };
    let json = ask_core(gateway, "", Verb::Status(request)).await?;
    parse_status(&json).map_err(|error| EnrolmentError::NotNow(error.to_string()))
}

fn other_members(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    status.nodes.iter().filter(|node| node.name != status.answered_by)
}

fn members_refusing_us(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    let silent = other_members(status).filter(|node| !node.answering);
    silent.filter(|node| node.disbelieved.iter().any(|oddity| oddity.is(OddityKind::TurnsAway)))
}

fn other_ca_key_holders(status: &Status) -> impl Iterator<Item = &NodeStatus> {
    running_holders(status).filter(|node| node.name != status.answered_by)
}

/// The name in a member's certificate, which stays when the member is renamed.
fn certified_name(node: &NodeStatus) -> &str {
    let certificate = node.certificate.as_ref();
    certificate.and_then(|certificate| certificate.name.as_deref()).unwrap_or(&node.name)
}

/// The peer addresses of all members, those with the CA key first.
fn member_peer_addresses(status: &Status) -> Vec<String> {
    let mut nodes = Vec::from_iter(&status.nodes);
    let holders = status.authority.as_ref().map_or(&[][..], |authority| &authority.holders);
    nodes.sort_by_key(|node| !holders.contains(&node.name));
    nodes.iter().map(|node| node.addresses.peer.clone()).collect()
}
