//! `packmaster proxy reload`: the proxy executes the installed program, and keeps its process id, sockets and sessions.
//!
//! 1. The new program is tried in a child process. It reads its configuration, reaches a node unless they are all down,
//!    and prints what must stay the same.
//! 2. The listeners pause, and the core brings its sessions to rest, as far as the cluster answers
//!    (`core::Proxy::save`).
//! 3. The sessions and all sockets are sent into a Unix socket, where they outlive `exec`. Its other end becomes
//!    standard output: a proxy does not use that, and it can be taken without unsafe code.
//!
//! After a failure before `exec`, the old program continues, and no client has lost anything.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, BufRead, BufReader, IoSlice, IoSliceMut, Read, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nix::unistd::{dup2_stdout, execvpe};
use packmaster_core::delays::HANDOVER_PATIENCE_MS;
use packmaster_core::node::Input;
use packmaster_core::proxy::{HandoverError, Proxy, SAVED_FORMAT, Status};
use packmaster_core::types::ConnId;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{sleep, timeout};

use super::signals::ReloadSafeSignals;
use crate::config::ProxyConfig;
use crate::net::bind::BoundDurusListener;
use crate::node::clients::connections::SharedClientState;
use crate::node::clients::durus_listener::InheritedClient;

/// The environment variable for the new program: `TRIAL_MODE_PREFIX` followed by the cluster's origin, or
/// `TAKEOVER_MODE`.
const HANDOVER_ENV_VAR: &str = "PACKMASTER_HANDOVER";
const TRIAL_MODE_PREFIX: &str = "try";
const TAKEOVER_MODE: &str = "take";
/// Passes `TrialRunParameters` as JSON to a trial run, which then appends `TAKES_WAITS` to its terms.
const TRIAL_VARIABLE: &str = "PACKMASTER_TRIAL";
/// Without this, release 0.9.0 hands over only while no client waits.
const TAKES_WAITS: &str = "; takes waiting clients";
const TRIED_WITHIN: Duration = Duration::from_secs(10);
/// Linux's SCM_MAX_FD.
const FDS_PER_MESSAGE_MAX: usize = 253;

/// Lists what is handed over, as one line of JSON before the core's state. The sockets follow in the same order.
#[derive(Serialize, Deserialize)]
struct Manifest {
    #[serde(rename = "accepted")]
    accepted_conn_count: u64,
    #[serde(rename = "listeners")]
    listener_names: Vec<String>,
    /// For each client: its connection number, the name of its listener, and where it comes from.
    clients: Vec<(ConnId, String, String)>,
    #[serde(rename = "gone")]
    closed_conns: Vec<ConnId>,
}

/// The sessions and sockets that the previous program has handed over.
#[derive(Default)]
pub struct InheritedProxyState {
    pub serialized_sessions: Vec<u8>,
    pub accepted_connection_count: u64,
    pub listeners: Vec<(String, OwnedFd)>,
    /// The clients, each with the name of its listener.
    pub clients: Vec<(String, InheritedClient)>,
    pub just_closed_connections: Vec<ConnId>,
}

/// What the running proxy passes to the trial run of the new program.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrialRunParameters {
    /// The origin of the running proxy's cluster, in hexadecimal.
    #[serde(skip)]
    pub cluster_id_hex: String,
    /// The addresses of nodes that the running proxy has learned.
    pub learned: Vec<String>,
    /// The running proxy is not ready either, so the trial need not fail if no node answers.
    #[serde(rename = "may_be_down")]
    pub tolerates_nodes_down: bool,
}

impl TrialRunParameters {
    pub fn success_output(&self, config: &ProxyConfig) -> String {
        settings_that_must_match(config) + TAKES_WAITS
    }
}

/// The trial, if this process is a trial run that must only check its configuration and print its answer.
pub fn trial_parameters_from_env() -> Option<TrialRunParameters> {
    let cluster_id_hex =
        std::env::var(HANDOVER_ENV_VAR).ok()?.strip_prefix(TRIAL_MODE_PREFIX)?.to_owned();
    let parameters =
        std::env::var(TRIAL_VARIABLE).ok().and_then(|json| serde_json::from_str(&json).ok());
    Some(TrialRunParameters { cluster_id_hex, ..parameters.unwrap_or_default() })
}

/// The *terms* of a handover: the format of saved sessions and the listener settings, which must be the same in both
/// programs. A new address could turn out to be in use when the old program is already gone.
fn settings_that_must_match(config: &ProxyConfig) -> String {
    let ruled = config.listeners.iter().map(|listener| {
        let tls = if listener.tls.is_some() { " with TLS" } else { "" };
        format!("listener {}{tls}", listener.address)
    });
    let http = config.http.iter().map(|http| format!("HTTP {}", http.0));
    let all = config.durus.iter().map(ToString::to_string).chain(ruled).chain(http);
    let unix = &config.unix;
    format!(
        "sessions of format {SAVED_FORMAT}; {}; Unix sockets {:?}",
        Vec::from_iter(all).join(", "),
        (&unix.owner, &unix.group, unix.umask)
    )
}

/// Receives the handed-over sessions and sockets. None unless this program has replaced another proxy.
pub fn receive_inherited_state() -> io::Result<Option<InheritedProxyState>> {
    if !std::env::var(HANDOVER_ENV_VAR).is_ok_and(|value| value == TAKEOVER_MODE) {
        return Ok(None);
    }
    let mut sockets = receive_fds(io::stdout().as_fd())?.into_iter();
    let mut next = || sockets.next().ok_or_else(|| io::Error::other("a socket is missing"));
    let mut file = BufReader::new(File::from(next()?));
    let mut line = String::new();
    let mut serialized_sessions = Vec::new();
    file.read_line(&mut line)?;
    file.read_to_end(&mut serialized_sessions)?;
    let Manifest { accepted_conn_count, listener_names: listeners, clients, closed_conns } =
        serde_json::from_str(&line)?;
    let listeners =
        listeners.into_iter().map(|name| Ok((name, next()?))).collect::<io::Result<_>>()?;
    let inherit_client = |(conn, listener, client_description)| {
        Ok((listener, InheritedClient { conn, client_description, socket: next()? }))
    };
    let clients = clients.into_iter().map(inherit_client).collect::<io::Result<_>>()?;
    Ok(Some(InheritedProxyState {
        serialized_sessions,
        accepted_connection_count: accepted_conn_count,
        listeners,
        clients,
        just_closed_connections: closed_conns,
    }))
}

/// The old program's side of a handover.
pub struct HandoverSender {
    client_state: Arc<SharedClientState>,
    /// Weak references, since the listeners must close when the proxy drains.
    listeners: Vec<Weak<BoundDurusListener>>,
    /// The result of `settings_that_must_match` for this program. None if a listener uses TLS, whose connections cannot
    /// be handed over.
    must_match_settings: Option<String>,
    failure_sender: mpsc::UnboundedSender<String>,
    /// Locked during a whole attempt.
    failure_receiver: Mutex<mpsc::UnboundedReceiver<String>>,
}

impl HandoverSender {
    pub fn new(
        config: &ProxyConfig,
        client_state: Arc<SharedClientState>,
        listeners: Vec<Weak<BoundDurusListener>>,
    ) -> Arc<HandoverSender> {
        let is_plain = config.listeners.iter().all(|listener| listener.tls.is_none());
        let (failure_sender, failures) = mpsc::unbounded_channel();
        Arc::new(HandoverSender {
            client_state,
            listeners,
            must_match_settings: is_plain.then(|| settings_that_must_match(config)),
            failure_sender,
            failure_receiver: Mutex::new(failures),
        })
    }

    /// Attempts a handover. Returns only if it has failed, with the reason. Must not be cancelled.
    pub async fn attempt_reload(&self, status: &Status) -> String {
        let Ok(mut failures) = self.failure_receiver.try_lock() else {
            return "another reload is in progress".into();
        };
        if let Err(why) = self.trial_run_new_program(status).await {
            return why;
        }
        // Waiting before the pause keeps a client that does not read its answer from delaying the others.
        let mut behind = self.client_state.clients.unflushed();
        let flushed = async {
            while !behind.is_empty() {
                sleep(Duration::from_millis(1)).await;
                behind = &behind & &self.client_state.clients.unflushed();
            }
        };
        if timeout(Duration::from_millis(HANDOVER_PATIENCE_MS), flushed).await.is_err() {
            return HandoverError::Busy.to_string();
        }
        let _paused = self.client_state.pause().await;
        self.client_state.to_core.put(Input::Hold(true));
        let why = failures.recv().await.expect("this has a sender");
        self.client_state.to_core.put(Input::Hold(false));
        why
    }

    async fn trial_run_new_program(&self, status: &Status) -> Result<(), String> {
        let ours = self.must_match_settings.as_ref().ok_or(
            "a listener uses TLS, whose connections cannot be handed over: restart \
            the proxy instead",
        )?;
        let args = Vec::from_iter(std::env::args_os());
        let mut trial = tokio::process::Command::new(&args[0]);
        trial.args(&args[1..]).stdin(Stdio::null()).kill_on_drop(true);
        let learned =
            status.nodes.iter().filter(|node| node.learned).map(|node| node.address.clone());
        let parameters = TrialRunParameters {
            learned: learned.collect(),
            tolerates_nodes_down: !status.ready,
            ..TrialRunParameters::default()
        };
        let json = serde_json::to_string(&parameters).expect("it is always representable");
        trial.env(HANDOVER_ENV_VAR, format!("{TRIAL_MODE_PREFIX}{}", status.origin));
        trial.env(TRIAL_VARIABLE, json);
        let tried = timeout(TRIED_WITHIN, trial.output()).await;
        let tried = tried
            .unwrap_or_else(|late| Err(late.into()))
            .map_err(|error| format!("cannot run the new program: {error}"))?;
        let [theirs, why] = [&tried.stdout, &tried.stderr]
            .map(|output| String::from_utf8_lossy(output).trim().to_owned());
        if !tried.status.success() {
            return Err(format!("the new program would not start ({}): {why}", tried.status));
        }
        let theirs = theirs.trim_end_matches(TAKES_WAITS);
        if theirs != ours {
            return Err(format!("this change needs a restart.\n  now: {ours}\n  new: {theirs}"));
        }
        Ok(())
    }

    /// Performs the handover on the core's thread, after `Action::StartAgain`. Returns only if it has failed.
    pub fn hand_over_and_exec(&self, proxy: &mut Proxy, signals: &ReloadSafeSignals) {
        let Err(error) = if signals.stop_signal_arrived() {
            Err(io::Error::other(HandoverError::NotServing))
        } else {
            self.package_sessions_and_sockets(proxy).and_then(exec_new_program)
        };
        self.failure_sender.send(error.to_string()).expect("this has the receiver");
    }

    fn package_sessions_and_sockets(&self, proxy: &mut Proxy) -> io::Result<OwnedFd> {
        let (sessions, conns) = proxy.save().map_err(io::Error::other)?;
        let port = &self.client_state;
        let began = Instant::now();
        while !port.clients.unflushed().is_empty() {
            if began.elapsed() > Duration::from_millis(HANDOVER_PATIENCE_MS) {
                return Err(io::Error::other(HandoverError::Busy));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let listeners: Option<Vec<_>> = self.listeners.iter().map(Weak::upgrade).collect();
        let listeners = listeners.ok_or_else(|| io::Error::other(HandoverError::NotServing))?;
        let mut streams = Vec::new();
        let mut clients = Vec::new();
        let mut closed_conns = Vec::new();
        for conn in conns {
            match port.clients.socket(conn) {
                Some((stream, listener)) => {
                    streams.push(stream);
                    let from = proxy.client_origin(conn).unwrap_or_default();
                    clients.push((conn, listener.to_string(), from));
                }
                None => closed_conns.push(conn),
            }
        }
        let accepted_conn_count = port.accepted.load(Ordering::Relaxed);
        let names = listeners.iter().map(|bound| bound.name.clone()).collect();
        let manifest = serde_json::to_string(&Manifest {
            accepted_conn_count,
            listener_names: names,
            clients,
            closed_conns,
        })?;
        let mut file = File::from(memfd_create("sessions", MemfdFlags::CLOEXEC)?);
        writeln!(file, "{manifest}")?;
        file.write_all(&sessions)?;
        file.rewind()?;
        let listeners = Vec::from_iter(listeners.iter().map(|bound| bound.socket()));
        let sockets = listeners.iter().map(AsFd::as_fd).chain(streams.iter().map(AsFd::as_fd));
        send_fds_into_socket_pair(&Vec::from_iter([file.as_fd()].into_iter().chain(sockets)))
    }
}

/// Executes the program by the name with which it was started, since the running file may have been replaced.
/// `Command::exec` would leave SIGPIPE fatal after a failure.
fn exec_new_program(packed: OwnedFd) -> io::Result<!> {
    let others = std::env::vars_os().filter(|(name, _)| name != HANDOVER_ENV_VAR);
    let variables = others
        .chain([(HANDOVER_ENV_VAR.into(), TAKEOVER_MODE.into())])
        .map(|(name, value)| [name, value].join(OsStr::new("=")));
    let text =
        |string: OsString| CString::new(string.into_vec()).expect("it has come from a C string");
    let args = Vec::from_iter(std::env::args_os().map(text));
    let variables = Vec::from_iter(variables.map(text));
    let before = io::stdout().as_fd().try_clone_to_owned()?;
    dup2_stdout(packed)?;
    let Err(error) = execvpe(&args[0], &args, &variables);
    // Drop the Unix socket: the descriptors queued in it would keep connections open.
    dup2_stdout(before)?;
    Err(error.into())
}

/// Sends the descriptors into a Unix socket pair. Returns the end from which they can be received.
fn send_fds_into_socket_pair(all: &[BorrowedFd<'_>]) -> io::Result<OwnedFd> {
    let (entrance, exit) = UnixStream::pair()?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_PER_MESSAGE_MAX))];
    for some in all.chunks(FDS_PER_MESSAGE_MAX) {
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(some)), "the space is for this many");
        sendmsg(&entrance, &[IoSlice::new(&[0])], &mut control, SendFlags::DONTWAIT)?;
    }
    Ok(exit.into())
}

fn receive_fds(from: BorrowedFd<'_>) -> io::Result<Vec<OwnedFd>> {
    let mut all = Vec::new();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_PER_MESSAGE_MAX))];
    loop {
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        if recvmsg(from, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)?.bytes == 0 {
            return Ok(all);
        }
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(some) = message {
                all.extend(some);
            }
        }
    }
}
