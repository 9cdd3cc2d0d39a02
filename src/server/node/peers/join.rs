//! How a node whose configuration has `join` learns its id and the other members, before its core starts.
//!
//! Usually its own Raft log has them. Without one, it asks the addresses in `join`, with a hello under a provisional
//! id. Every node refuses such a hello, notes that this node asks to join, and answers with the members. If they
//! include this node's name, that member is this node. Otherwise it asks again until an administrator has added it. It
//! never forms a cluster: only `packmaster cluster init` does.
//!
//! The hello names the node's disk, and `ctl member add` binds that disk to the member. So the disk's uuid is stored
//! before the first hello, although the identity, which also contains the node's id, can only be written afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use packmaster_core::admin::model::STARTING_REFUSAL;
use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::control::{MEMBERS_MAX, PROVISIONAL_ID_MIN, Role};
use packmaster_core::datadir::founders::has_usable_raft_log;
use packmaster_core::datadir::rescue;
use packmaster_core::delays::ROUND_TRIP_MS_MAX;
use packmaster_core::storage::{Disk, DiskError, promise, whole};
use packmaster_core::types::NodeId;
use packmaster_proto::control::{self, Hello, Lane};
use slog::{Logger, warn};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::address_book;
use super::hello::{HelloError, OwnIdentity};
use crate::config::{Config, Member};
use crate::disk::posix::PosixDisk;
use crate::enrolment::home::EnrolmentDirectory;
use crate::net::frame::{self, FrameError, FrameReader, HELLO_BYTES_MAX};
use crate::node::admin::enrolment::{is_joining, why_not_admitted};
use crate::node::datadir::identity::{self, IdentityError};
use crate::node::datadir::prepare::PrepareError;
use crate::runtime::startup;
use crate::runtime::systemd::CANNOT_JOIN;
use crate::security::{
    HandshakeError, SecurityError, TransportSecurity, explain, is_refused_as_revoked,
};

/// The name of the file with the uuid (16 bytes) under which a node without an identity asks to join, followed by the
/// node's name.
const ANNOUNCED_UUID_FILE_NAME: &str = "joining";
const MEMBER_QUERY_INTERVAL: Duration = Duration::from_millis(200);
/// An invited node is admitted within a few round trips, unless it is refused.
const INVITED_QUERY_INTERVAL: Duration = Duration::from_millis(50);
/// Three round trips, for TCP, TLS and the question, and one to spare.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(4 * ROUND_TRIP_MS_MAX);

/// Why the node at an address has not reported the members of this node's cluster.
#[derive(Debug, thiserror::Error)]
enum MemberQueryError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error("no answer")]
    Silent,
    #[error("{0}")]
    Refused(String),
    #[error("{0}")]
    Revoked(String),
    #[error("that node belongs to no cluster yet")]
    NoCluster,
}

/// Fills in `node` and `members`. Waits for as long as neither the data directory nor the cluster knows this node.
/// Returns the uuid that a data directory without an identity must get: `new_disk`, unless an earlier process has
/// announced another one.
pub async fn fill_in_id_and_members(
    config: &mut Config,
    mut new_disk: [u8; 16],
    guard: &TransportSecurity,
    log: &Logger,
) -> Result<[u8; 16], PrepareError> {
    let disk = PosixDisk::read_only(&config.data);
    let exists = config.data.is_dir();
    // A damaged identity is reported when the directory is opened.
    let own_id = identity::read_cluster_and_node(&disk)?.map(|(_, id)| id);
    let is_rescued = exists && rescue::read_decision(&disk)?.is_some();
    let state = if exists { rescue::known_state(&disk)? } else { None };
    let knows =
        exists && has_usable_raft_log(&disk)? && (state.is_some() || disk.exists(promise::NAME)?);
    let listed: Vec<_> =
        state.iter().flat_map(|state| state.members()).map(|member| member.message()).collect();
    if own_id.is_none() && !knows && !is_rescued {
        crate::disk::durable::create_dir(&config.data, 0o700)
            .map_err(|source| PrepareError::Make { path: config.data.clone(), source })?;
        let writable = PosixDisk::new(&config.data).private();
        match load_or_store_disk_uuid(&writable, &config.me().name, new_disk) {
            Ok(announced) => new_disk = announced,
            // Ignored here: the start of the core waits for disk space, and reports that it does.
            Err(error) if error.space_needed().is_some() => {}
            Err(error) => return Err(error.into()),
        }
    }
    let members = if knows || is_rescued {
        listed
    } else {
        wait_for_members(config, &listed, new_disk, own_id.is_some(), guard, log).await?
    };
    let mut members: Vec<Member> =
        members.into_iter().map(address_book::member_from_protobuf).collect();
    let mut me = config.me().clone();
    // A different name at the same address is a rename. At another address, this may be a copied data directory.
    let was_named = |id| {
        let member = state.as_ref().and_then(|state| state.member(id));
        member.is_some_and(|member| member.answers_to(&me.name))
    };
    let is_another =
        |member: &Member| member.name != me.name && member.peer != me.peer && !was_named(member.id);
    let owner = members.iter().find(|member| Some(member.id) == own_id && is_another(member));
    if let Some(owner) = owner {
        let cluster = config.cluster.clone();
        return Err(IdentityError::Other { cluster, node: owner.id.0 }.into());
    }
    let named =
        members.iter().find(|member| own_id.map_or(member.name == me.name, |id| member.id == id));
    // The configured role is only used by `ctl member add`. A node that is not listed creates a cluster, as its voter.
    me.role = named.map_or(Role::Voter, |member| member.role);
    me.id = own_id.or(named.map(|member| member.id)).unwrap_or(me.id);
    config.node = me.id;
    members.retain(|member| member.id != me.id);
    members.push(me);
    members.sort_by_key(|member| member.id);
    config.members = members;
    // The data comes from the cluster.
    config.import = None;
    Ok(new_disk)
}

/// Returns the uuid that this node has announced before, or else stores `new`. A copy of the directory that is used by
/// a node with another name counts as another disk.
fn load_or_store_disk_uuid(
    disk: &dyn Disk,
    name: &str,
    new: [u8; 16],
) -> Result<[u8; 16], DiskError> {
    let mut uuid = new;
    if disk.exists(ANNOUNCED_UUID_FILE_NAME)? {
        let file = disk.open(ANNOUNCED_UUID_FILE_NAME)?;
        let mut bytes = vec![0; new.len() + name.len()];
        if file.len()? == bytes.len() as u64 {
            file.read_at(0, &mut bytes)?;
            let stored = bytes.strip_suffix(name.as_bytes());
            uuid = stored.and_then(|stored| stored.try_into().ok()).unwrap_or(new);
        }
    }
    // Always written, since an earlier process may have exited before its sync.
    whole::write(disk, ANNOUNCED_UUID_FILE_NAME, &[&uuid[..], name.as_bytes()].concat())?;
    Ok(uuid)
}

/// Removes the announced uuid once the identity has it. A directory that loses its identity must get a new uuid.
pub(in crate::node) fn remove_announced_uuid_file(disk: &dyn Disk) -> Result<(), DiskError> {
    if disk.exists(ANNOUNCED_UUID_FILE_NAME)? {
        disk.remove(ANNOUNCED_UUID_FILE_NAME)?;
        disk.sync_dir()?;
    }
    Ok(())
}

/// Asks until the members are known and, unless this node `has_id`, include this node's name. `former` lists the
/// members that were known earlier.
async fn wait_for_members(
    config: &Config,
    former: &[control::Member],
    disk: [u8; 16],
    has_id: bool,
    guard: &TransportSecurity,
    log: &Logger,
) -> Result<Vec<control::Member>, IdentityError> {
    let me = provisional_identity(config, disk)?;
    let mut members = former.to_vec();
    let mut logged = String::new();
    loop {
        // The Raft leader must hear of this node, whichever member that is.
        let known = members.iter().map(|member| &member.peer);
        let addresses = config.join.iter().flatten().chain(known);
        let why = match query_newest_member_list(addresses, &me, guard).await {
            Ok(reported) if has_id || reported.iter().any(|member| member.name == me.name) => {
                return Ok(reported);
            }
            Ok(reported) => {
                members = reported;
                if is_joining(config) {
                    let invited = "it was invited, and waits to be admitted".to_owned();
                    let refusal = why_not_admitted().map(|why| format!("{CANNOT_JOIN}: {why}"));
                    let pause = if refusal.is_some() {
                        MEMBER_QUERY_INTERVAL
                    } else {
                        INVITED_QUERY_INTERVAL
                    };
                    startup::set_stage_waiting(&refusal.unwrap_or(invited));
                    sleep(pause).await;
                    continue;
                }
                let name = quoted(&me.name);
                format!("it is not a member yet. To add it: packmaster ctl member add {name}")
            }
            Err(failures) => explain_failures(&failures, config, has_id),
        };
        if why != logged {
            warn!(log, "this node waits for its cluster"; "why" => &why);
            startup::set_stage_waiting(&format!("waiting for its cluster: {why}"));
            logged = why;
        }
        sleep(MEMBER_QUERY_INTERVAL).await;
    }
}

fn explain_failures(
    failures: &BTreeMap<String, MemberQueryError>,
    config: &Config,
    has_id: bool,
) -> String {
    let home = EnrolmentDirectory::from_node_config(config);
    if failures.values().any(|failure| matches!(failure, MemberQueryError::Revoked(_))) {
        let remedy = home.map_or("Give this node a new certificate".to_owned(), |home| {
            format!(
                "Unless it runs on another disk now, stop it, run `packmaster invite --name {}` on another member's \
                 host, and run the printed command here with --data {}",
                quoted(&config.me().name),
                quoted(&home.path().to_string_lossy())
            )
        });
        return format!("the members have revoked its certificate. {remedy}");
    }
    let remedy = if has_id {
        "If the members are lost for good, stop this node and see `packmaster ctl rescue show --help`"
    } else if home.is_some() {
        "If this node was removed, it needs a new invitation: packmaster invite"
    } else {
        "Only if there has never been a cluster, stop one node and run `packmaster cluster init` for it"
    };
    let causes = Vec::from_iter(
        failures.iter().map(|(address, why)| printable(&format!("{address}: {why}"))),
    );
    format!(
        "no member answers ({}). Start the nodes at these addresses, or check that the addresses in `join` are up to \
         date. {remedy}",
        causes.join("; ")
    )
}

/// A member of the cluster that runs at the addresses in `join`; None if none answers.
pub async fn find_running_member(
    config: &Config,
    guard: &TransportSecurity,
) -> Result<Option<control::Member>, IdentityError> {
    let me = provisional_identity(config, identity::new_uuid()?)?;
    let members = query_newest_member_list(config.join.iter().flatten(), &me, guard).await;
    Ok(members.ok().and_then(|mut members| members.pop()))
}

fn provisional_identity(config: &Config, disk: [u8; 16]) -> Result<OwnIdentity, IdentityError> {
    let boot = identity::new_boot_id()?;
    let me = Member { id: NodeId(boot.0 | PROVISIONAL_ID_MIN), ..config.me().clone() };
    OwnIdentity::new(&Config { node: me.id, members: vec![me], ..config.clone() }, boot, disk)
}

/// The members according to the node with the newest state, with that node last; or the error for each address.
async fn query_newest_member_list(
    addresses: impl Iterator<Item = &String>,
    me: &OwnIdentity,
    guard: &TransportSecurity,
) -> Result<Vec<control::Member>, BTreeMap<String, MemberQueryError>> {
    let mut queries = JoinSet::new();
    let others = addresses.filter(|address| **address != me.member.peer);
    for address in BTreeSet::from_iter(others.cloned()) {
        let me = me.clone();
        let guard = guard.clone();
        queries.spawn(async move {
            let answer = timeout(ANSWER_TIMEOUT, exchange_hellos(&address, &me, &guard)).await;
            (answer.unwrap_or(Err(MemberQueryError::Silent)), address)
        });
    }
    let mut answers = Vec::new();
    let mut failures = BTreeMap::new();
    for (answer, address) in queries.join_all().await {
        match answer {
            Ok(hello) => answers.push(hello),
            Err(why) => _ = failures.insert(address, why),
        }
    }
    let mut newest = answers.into_iter().max_by_key(|hello| hello.last_node).ok_or(failures)?;
    let is_member = |member: &control::Member| (1..=newest.last_node).contains(&member.id);
    // A member that was renamed may still have its former name in its configuration.
    for member in &mut newest.members {
        if member.configured.as_ref().is_some_and(|configured| configured.name == me.name) {
            member.name.clone_from(&me.name);
        }
    }
    let members = newest.members.into_iter().filter(is_member).take(MEMBERS_MAX);
    Ok(members.chain(newest.member).collect())
}

async fn exchange_hellos(
    address: &str,
    me: &OwnIdentity,
    guard: &TransportSecurity,
) -> Result<Hello, MemberQueryError> {
    let mut socket = guard.connect(TcpStream::connect(address).await?).await?;
    frame::send(&mut socket, &me.hello(Lane::Control)).await?;
    // A refusal of our certificate becomes visible only at this read.
    let answer = FrameReader::new(&mut socket).next(HELLO_BYTES_MAX).await;
    let answer = answer.map_err(|error| match &error {
        FrameError::Io(io) if let Some(why) = explain(io) => {
            if is_refused_as_revoked(io) {
                MemberQueryError::Revoked(why)
            } else {
                MemberQueryError::Refused(why)
            }
        }
        _ => error.into(),
    })?;
    let hello: Hello = frame::decode("hello", answer.ok_or(MemberQueryError::Silent)?)?;
    // The text of a starting node's refusal may quote this node's own text.
    if hello.is_starting {
        return Err(MemberQueryError::Refused(STARTING_REFUSAL.to_owned()));
    }
    me.check_version_and_cluster(&hello, false)?;
    let Some(member) = &hello.member else { return Err(MemberQueryError::Refused(hello.refused)) };
    if let Some(identity) = socket.identity()? {
        me.check_certificate(&identity, &member.name)?;
    }
    if hello.last_node == 0 { Err(MemberQueryError::NoCluster) } else { Ok(hello) }
}
