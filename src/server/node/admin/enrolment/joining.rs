//! An invited node asks to be admitted as a member, and shows its progress.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::model::words::NodeRole;
use packmaster_proto::entry::request::Kind;
use packmaster_proto::entry::{Admit, CallBack, node_request};
use slog::{Logger, warn};

use crate::config::Config;
use crate::enrolment::call::{call, send_node_request};
use crate::enrolment::home::EnrolmentDirectory;
use crate::enrolment::{EnrolmentError, Result};
use crate::outln;
use crate::runtime::backoff::Backoff;
use crate::security::entry;
use crate::system::lock;

const ADMISSION_RETRY: Backoff = Backoff::from_millis(20, 1000);
/// Refusals are not reported for this long, since the first ones only mean that the cluster has not heard of this node.
const IGNORE_REFUSALS_FOR: Duration = Duration::from_secs(4);

pub(in crate::node) fn is_joining(config: &Config) -> bool {
    EnrolmentDirectory::from_node_config(config)
        .is_some_and(|home| home.metadata().is_ok_and(|note| note.is_joining))
}

/// Why the members have not admitted this node, once that has lasted for a while.
static ADMISSION_REFUSAL_REASON: Mutex<Option<String>> = Mutex::new(None);

pub(in crate::node) fn why_not_admitted() -> Option<String> {
    lock(&ADMISSION_REFUSAL_REASON).clone()
}

/// Asks for admission on a separate thread, until the node is a member.
pub(in crate::node) fn ask_for_admission(config: &Config, log: &Logger) -> std::io::Result<()> {
    let Some(home) = EnrolmentDirectory::from_node_config(config) else { return Ok(()) };
    if !is_joining(config) {
        return Ok(());
    }
    let log = log.clone();
    let peer = config.me().peer.clone();
    let keep_asking = move || {
        let began = Instant::now();
        let mut retry = ADMISSION_RETRY;
        while let Err(error) = request_admission_once(&home, &peer) {
            let why = Some(error.to_string());
            if began.elapsed() >= IGNORE_REFUSALS_FOR && why != why_not_admitted() {
                warn!(log, "this node cannot join yet"; "why" => %error);
                *lock(&ADMISSION_REFUSAL_REASON) = why;
            }
            std::thread::sleep(retry.pause);
            retry = retry.doubled();
        }
        *lock(&ADMISSION_REFUSAL_REASON) = None;
    };
    std::thread::Builder::new().name("joining".into()).spawn(keep_asking).map(drop)
}

/// Asks for admission after a member has connected back to `peer`: an unreachable member would count against the
/// majority.
fn request_admission_once(home: &EnrolmentDirectory, peer: &str) -> Result<()> {
    let note = home.metadata()?;
    let tls = entry::certified_client_config(&home.files().load()?);
    let mut failure = None;
    for address in note.nodes.iter().filter(|address| note.is_joining && *address != peer) {
        let call_back = CallBack { peer: peer.to_owned(), is_joining: true };
        // After a final refusal, the request for admission gets the member's reason.
        let reply = send_node_request(address, &tls, None, node_request::Kind::CallBack(call_back));
        if let Err(error @ EnrolmentError::NotNow(_)) = reply.map_err(EnrolmentError::from) {
            failure.get_or_insert(error);
            continue;
        }
        match call(address, &tls, Kind::Admit(Admit {})) {
            Ok((reply, _)) if reply.is_elsewhere => {}
            Ok(_) => return Ok(()),
            Err(error) => _ = failure.get_or_insert(error.into()),
        }
    }
    let none = || EnrolmentError::NotNow("the inviting node no longer has the CA key".to_owned());
    if note.is_joining { Err(failure.unwrap_or_else(none)) } else { Ok(()) }
}

/// The progress bar of a joining node. It is visible only on a terminal.
pub(super) struct JoinProgressBar(ProgressBar);

impl JoinProgressBar {
    pub fn new() -> JoinProgressBar {
        let template = "fetching the database {bar:30} {bytes}/{total_bytes} {bytes_per_sec}";
        let style = ProgressStyle::with_template(template).expect("the template is right");
        JoinProgressBar(ProgressBar::new(0).with_style(style))
    }

    /// Updates the progress bar. Returns true when the node has its role.
    pub fn update_from_status(&self, status: &Status) -> bool {
        let Some(own) = status.own_node() else { return false };
        let master = status.master.as_ref().and_then(|name| status.node(name));
        let Some(master) = master else { return false };
        if own.has_its_role() {
            self.0.finish_and_clear();
            let role = if own.is_data_voter() { "voter" } else { &own.role };
            let Status { cluster, summary, .. } = status;
            outln!("{} has joined {cluster} as a {role}, and is in sync.\n{summary}", own.name);
        } else if !own.is(NodeRole::Witness) {
            self.0.set_length(master.offset);
            self.0.set_position(own.rebases.now.as_ref().map_or(own.offset, |now| now.bytes));
        }
        own.has_its_role()
    }
}
