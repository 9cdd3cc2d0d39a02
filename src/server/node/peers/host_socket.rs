//! The Unix socket for `packmaster ctl` on this host. The kernel says which user is at the other end, so nobody needs a
//! certificate or gives a name.
//!
//! Root and the user of the node have the role `admin`. Other users get their role from the groups in `[ctl]`.

use std::ffi::CString;
use std::io::ErrorKind;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use nix::unistd::{Gid, Group, Uid, User, getgrouplist};
use packmaster_core::storage::{Disk, reserve};
use packmaster_proto::control::{Hello, Lane};
use slog::{Logger, debug, info, warn};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::hello::{HelloError, PeerKind};
use super::listener::{PeerPortContext, ProtocolError, serve_admin_requests};
use super::relay::{self, RelayTarget};
use crate::config::{Config, CtlSocketConfig, HostSystemFiles, UnixSocketPermissions};
use crate::enrolment::findable;
use crate::enrolment::home::EnrolmentDirectory;
use crate::net::bind::{BindError, unix};
use crate::net::frame::{FrameReader, HELLO_BYTES_MAX};
use crate::net::loopback_user;
use crate::net::strangers::{Place, UnknownConnectionSlots};
use crate::net::unix_socket::{SocketFile, UnixError};
use crate::net::{ACCEPT_PAUSE, HELLO_TIMEOUT, frame, unix_socket};
use crate::security::{Identity, Principal, Role};

const KEY: &str = "ctl.socket";
const SOCKET_FILE_NAME: &str = "ctl.sock";
/// About the free space that XFS asks for before it creates a file.
const SOCKET_BYTES: u64 = 256 << 10;

/// The listening Unix sockets for `ctl`, with the roles of their users.
pub struct HostListener {
    // Fields are dropped in this order.
    sockets: Vec<UnixListener>,
    _socket_file_guard: Option<SocketFile>,
    group_role_config: CtlSocketConfig,
}

impl HostListener {
    pub async fn accept(&self) -> std::io::Result<UnixStream> {
        let accepting = self.sockets.iter().map(|socket| Box::pin(socket.accept()));
        Ok(futures_util::future::select_all(accepting).await.0?.0)
    }
}

pub fn ctl_socket_path(config: &Config) -> PathBuf {
    // Systemd names the directory that it has made for this service in /run.
    let made = std::env::var("RUNTIME_DIRECTORY").ok().filter(|made| made.starts_with('/'));
    let made = made.and_then(|made| made.split(':').next().map(PathBuf::from));
    let directory = made.unwrap_or_else(|| config.data.clone());
    config.ctl.path.clone().unwrap_or_else(|| directory.join(SOCKET_FILE_NAME))
}

/// Opens the socket in the file system, and the abstract one.
pub fn bind(
    config: &Config,
    disk: Option<&dyn Disk>,
    log: &Logger,
) -> Result<Option<HostListener>, BindError> {
    Ok(match (bind_file(config, disk, log)?, bind_abstract(config)?) {
        (Some(mut both), Some(other)) => {
            both.sockets.extend(other.sockets);
            Some(both)
        }
        (one, other) => one.or(other),
    })
}

/// Opens the socket by which commands find a node of `serve` or `join`. It needs no lock of the directory.
pub fn bind_abstract(config: &Config) -> Result<Option<HostListener>, BindError> {
    let Some(home) = EnrolmentDirectory::from_node_config(config) else { return Ok(None) };
    let name = findable::abstract_socket_name(&config.cluster, &config.me().name, home.path());
    let socket = SocketAddr::from_abstract_name(&name)
        .and_then(|address| std::os::unix::net::UnixListener::bind_addr(&address))
        .and_then(unix)
        .map_err(|source| BindError::Socket { key: KEY, name: format!("@{name}"), source })?;
    Ok(Some(HostListener {
        sockets: vec![socket],
        _socket_file_guard: None,
        group_role_config: config.ctl.clone(),
    }))
}

/// Opens the socket. A failure is fatal only if the path is configured. On a full XFS, the socket gets its space
/// from the reserve of `disk`.
pub fn bind_file(
    config: &Config,
    disk: Option<&dyn Disk>,
    log: &Logger,
) -> Result<Option<HostListener>, BindError> {
    let rules = config.ctl.clone();
    let path = ctl_socket_path(config);
    // A user who is allowed to connect still needs a role.
    let umask = if rules.roles.is_empty() { 0o177 } else { 0o111 };
    let permissions =
        UnixSocketPermissions { umask: Some(umask), ..UnixSocketPermissions::default() };
    let name = path.display().to_string();
    let failed = |source| BindError::Socket { key: KEY, name: name.clone(), source };
    let mut sockets = Vec::new();
    let mut file = None;
    let release_space =
        |disk| reserve::release_space(disk, SOCKET_BYTES, reserve::RESERVE_BYTES / 2);
    let listening = loop {
        match unix_socket::listen(&path, &permissions) {
            Err(UnixError::Io { source, .. })
                if source.kind() == ErrorKind::StorageFull && disk.is_some_and(release_space) => {}
            listening => break listening,
        }
    };
    match listening {
        Ok((listener, made)) => {
            info!(log, "listening for ctl on this host"; "listener" => &name);
            sockets.push(unix(listener).map_err(failed)?);
            file = Some(made);
        }
        Err(source) if rules.path.is_some() => {
            return Err(BindError::Unix { key: KEY, name, source });
        }
        Err(error) => {
            info!(log, "no socket for ctl on this host; the peer port also serves ctl";
                "path" => &name, "why" => %error);
        }
    }
    let listener = HostListener { sockets, _socket_file_guard: file, group_role_config: rules };
    Ok((!listener.sockets.is_empty()).then_some(listener))
}

/// Accepts until the node stops.
pub async fn run_accept_loop(port: Arc<PeerPortContext>, listener: HostListener) {
    let mut connections = JoinSet::new();
    let mut places = UnknownConnectionSlots::default();
    let rules = Arc::new(listener.group_role_config.clone());
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
            () = port.stop.wait_for_shutdown() => break,
        };
        match accepted {
            Ok(stream) => {
                let port = port.clone();
                let rules = rules.clone();
                let place = places.acquire_evicting_oldest().await.0;
                connections.spawn(async move {
                    let ended = tokio::select! {
                        ended = serve_ctl_connection(&port, stream, &rules, place) => ended,
                        () = port.stop.wait_for_shutdown() => Ok(()),
                    };
                    if let Err(why) = ended {
                        debug!(port.log, "connection on the socket for ctl closed"; "why" => %why);
                    }
                });
            }
            Err(error) => {
                warn!(port.log, "cannot accept on the socket for ctl"; "why" => %error);
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    while connections.join_next().await.is_some() {}
}

async fn serve_ctl_connection(
    port: &PeerPortContext,
    stream: UnixStream,
    rules: &CtlSocketConfig,
    mut place: Place,
) -> Result<(), ProtocolError> {
    let user = stream.peer_cred().map_err(frame::FrameError::Io)?.uid();
    let mut frames = FrameReader::new(stream);
    let first = tokio::select! {
        first = timeout(HELLO_TIMEOUT, frames.next(HELLO_BYTES_MAX)) => first,
        _ = &mut place => return Err(ProtocolError::Crowded),
    };
    let Some(first) = first.map_err(|_| ProtocolError::Mute)?? else { return Ok(()) };
    let hello: Hello = frame::decode("hello", first)?;
    let identity = match port.me.admit(&hello, &port.book) {
        Ok(PeerKind::Admin) => identity_of_local_user(user, rules, &port.me.cluster),
        Ok(_) => Err(AccessError::Node),
        Err(why) => Err(why.into()),
    };
    let refused = identity.as_ref().err().map_or_default(ToString::to_string);
    let route = match &identity {
        Ok(identity) if !hello.relay_to.is_empty() => {
            relay::open_relay_to_member(port, &hello.relay_to, identity, user).await
        }
        _ => None,
    };
    let relay_to = if route.is_some() { hello.relay_to } else { String::new() };
    let answer = Hello { refused, relay_to, ..port.me.hello(Lane::Control) };
    frame::send(frames.stream(), &answer).await.map_err(frame::FrameError::Io)?;
    let identity = identity.map_err(|why| ProtocolError::Stranger(why.to_string()))?;
    let serve = async {
        let Some(RelayTarget::Through(mut member)) = route else {
            return serve_admin_requests(port, frames, Principal::User(identity, user)).await;
        };
        let copied = tokio::io::copy_bidirectional(frames.stream(), &mut member).await;
        Ok(copied.map(drop).map_err(frame::FrameError::Io)?)
    };
    tokio::select! {
        ended = serve => ended,
        _ = place => Err(ProtocolError::Crowded),
    }
}

/// Why a connection to this socket is refused.
#[derive(Debug, thiserror::Error)]
enum AccessError {
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error("this socket is only for ctl: nodes must connect to the peer port")]
    Node,
    #[error(
        "{0} has no role on this host: use sudo, or name one of {0}'s groups in [ctl] in the node's configuration, \
         such as viewers = [\"adm\"]"
    )]
    NoRole(String),
    #[error(
        "{0} has the role {1} on this host, but this needs the role {2}, or a certificate from `packmaster invite`"
    )]
    LowRole(String, &'static str, &'static str),
    #[error(
        "without a certificate, this node accepts only users of its own host, and it cannot tell whose connection this \
         is"
    )]
    NoUser,
}

/// The user behind a connection without TLS to the peer port on loopback. `ends` are the client's address and this
/// node's.
pub(super) async fn authenticate_loopback_user(
    hello: &Hello,
    ends: (std::net::SocketAddr, std::net::SocketAddr),
    rules: &CtlSocketConfig,
    cluster: &str,
) -> Result<Principal, String> {
    let needed = match hello {
        _ if hello.node != 0 => Role::Admin,
        _ if hello.proxy => Role::Operator,
        _ => Role::Viewer,
    };
    let rules = rules.clone();
    let cluster = cluster.to_owned();
    let found = tokio::task::spawn_blocking(move || {
        let uid = loopback_user::uid_of_tcp_client(ends.0, ends.1).ok_or(AccessError::NoUser)?;
        let user = identity_of_local_user(uid, &rules, &cluster)?;
        if user.role < needed {
            return Err(AccessError::LowRole(user.name, user.role.name(), needed.name()));
        }
        Ok(Principal::User(user, uid))
    });
    found.await.unwrap_or(Err(AccessError::NoUser)).map_err(|why| why.to_string())
}

/// The role of a user of this host.
fn identity_of_local_user(
    user: u32,
    rules: &CtlSocketConfig,
    cluster: &str,
) -> Result<Identity, AccessError> {
    let known = User::from_uid(Uid::from_raw(user)).ok().flatten();
    let name = known.as_ref().map_or_else(|| format!("user {user}"), |known| known.name.clone());
    let trusted = user == 0 || user == Uid::effective().as_raw();
    let role = if trusted {
        Some(Role::Admin)
    } else {
        known.and_then(|account| highest_role_of_groups(&account, rules))
    };
    let cluster = cluster.to_owned();
    let at = format!("{name}@{}", HostSystemFiles::name());
    role.map(|role| Identity { cluster, role, name: at }).ok_or(AccessError::NoRole(name))
}

/// The greatest role that one of the user's groups has.
fn highest_role_of_groups(user: &User, rules: &CtlSocketConfig) -> Option<Role> {
    let name = CString::new(user.name.as_str()).ok()?;
    let groups = getgrouplist(&name, user.gid).ok()?;
    let is_in = |group: &str| {
        let number = group.parse().ok().map(Gid::from_raw);
        let found = || Group::from_name(group).ok().flatten().map(|found| found.gid);
        number.or_else(found).is_some_and(|gid| groups.contains(&gid))
    };
    rules.roles.iter().filter(|(group, _)| is_in(group)).map(|(_, role)| *role).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_give_roles_and_the_greatest_one_counts() {
        let rules = |roles: &[(&str, Role)]| CtlSocketConfig {
            path: None,
            roles: roles.iter().map(|(group, role)| ((*group).to_owned(), *role)).collect(),
        };
        let me = Uid::effective().as_raw();
        assert_eq!(identity_of_local_user(me, &rules(&[]), "shop").unwrap().role, Role::Admin);
        assert_eq!(identity_of_local_user(0, &rules(&[]), "shop").unwrap().role, Role::Admin);
        // This user and its group exist wherever /etc/passwd does.
        let Some(daemon) = User::from_name("daemon").unwrap().filter(|it| it.uid.as_raw() != me)
        else {
            return;
        };
        let user = daemon.uid.as_raw();
        let why = identity_of_local_user(user, &rules(&[("root", Role::Admin)]), "shop")
            .unwrap_err()
            .to_string();
        assert!(why.contains("daemon has no role") && why.contains("[ctl]"), "{why}");
        let number = daemon.gid.as_raw().to_string();
        let both = rules(&[("daemon", Role::Operator), (&number, Role::Viewer)]);
        let shown = identity_of_local_user(user, &both, "shop").unwrap();
        assert!(shown.role == Role::Operator && shown.name.starts_with("daemon@"), "{shown}");
    }
}
