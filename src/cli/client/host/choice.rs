//! Chooses what a command means. The choice depends on nothing but the inventory.
//!
//! 1. The nearest entries decide, in whatever state they are. No command leaves their clusters.
//! 2. The nodes among them are meant. If there is none, as beside a proxy, the nodes of their clusters are meant.
//! 3. An ended directory gives way to one that has not ended, except when its service is to be removed.
//! 4. A command for one node or proxy refuses if several fit, whether or not they run.
//! 5. A command for the cluster asks any of its nodes on this host. Of several clusters here, it takes the only one
//!    that runs, unless a twin of that node has run here too. Of several elsewhere, it takes that of the package's
//!    service, while that runs and has no twin. Otherwise it refuses.
//! 6. The default ports, which a playground has, are tried only if no other node can be meant, or can answer there.
//! 7. The process of another container is never meant.

use packmaster_server::security::Role;

use super::inventory::{Distance, Entry, SYSTEM_SOCKET, State};

/// What a command looks for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Purpose {
    /// Running nodes of one cluster, for `ctl`, `status` and `invite`.
    Cluster,
    /// One node, for `leave` and `serve --stop`.
    Node,
    /// One node, or else one proxy, for `join` without a token.
    Start,
    InstallService,
    RemoveService,
    /// The proxies of which `proxy status` expects one to run.
    Proxies,
}

#[derive(Debug)]
pub(crate) enum Choice {
    Found(Vec<Entry>),
    /// The user has to name one of these.
    Several(Vec<Entry>),
    /// Nothing fits. These entries are the reason.
    Nothing(Vec<Entry>),
    /// Nothing fits, but nodes that are in no inventory may listen on the default ports.
    DefaultPorts(Vec<Entry>),
}

pub(crate) fn choose(all: &[Entry], purpose: Purpose) -> Choice {
    match choose_among_own(&only(all, |entry| entry.distance != Distance::Foreign), purpose) {
        Choice::DefaultPorts(reasons) if all.iter().any(|entry| entry.socket.is_some()) => {
            Choice::Nothing(reasons)
        }
        choice => choice,
    }
}

fn choose_among_own(all: &[Entry], purpose: Purpose) -> Choice {
    let nearest = only(all, |entry| all.iter().all(|other| entry.distance <= other.distance));
    let is_proxy = |entry: &Entry| entry.role == Some(Role::Proxy) && entry.home.is_some();
    let is_live_node = |entry: &Entry| entry.is_node() && entry.is_current();
    let servers = meant(all, &nearest, |entry| entry.is_node() || is_proxy(entry));
    let nodes = prefer(&meant(all, &nearest, Entry::is_node), Entry::is_current);
    let fitting = match purpose {
        Purpose::Cluster => return choose_cluster(all, nearest, &nodes),
        Purpose::Node => nodes,
        Purpose::Start => prefer(&prefer(&servers, Entry::is_current), Entry::is_node),
        Purpose::InstallService => prefer(&servers, Entry::is_current),
        Purpose::RemoveService if !servers.iter().any(|entry| entry.has_service) => Vec::new(),
        Purpose::RemoveService => only(&servers, |entry| entry.has_service || is_live_node(entry)),
        Purpose::Proxies => only(all, |entry| is_proxy(entry) && entry.distance == Distance::Here),
    };
    match fitting.len() {
        0 => Choice::Nothing(nearest),
        2.. if purpose != Purpose::Proxies => Choice::Several(fitting),
        _ => Choice::Found(fitting),
    }
}

fn choose_cluster(all: &[Entry], nearest: Vec<Entry>, nodes: &[Entry]) -> Choice {
    let is_first = |node: &Entry| match node.distance {
        Distance::Here => node.socket.is_some(),
        _ => nearest[0].distance != Distance::Here && node.socket.as_deref() == Some(SYSTEM_SOCKET),
    };
    // A spare copy that lies beside its original does not stop the commands there.
    let is_rival = |node: &Entry| {
        let is_spare = node.distance == Distance::Here && node.is_spare();
        !is_spare && nodes.iter().any(|twin| is_first(twin) && twin.is_twin_of(node))
    };
    let nodes = prefer(nodes, |node| is_first(node) || is_rival(node));
    let asked = meant(all, &nodes, |entry| entry.socket.is_some());
    let is_service = |entry: &Entry| entry.has_service && entry.is_node() && entry.is_current();
    let is_hint = |entry: &Entry| {
        entry.state != State::ByHand && (entry.distance == Distance::Here || is_service(entry))
    };
    let has_other = all.iter().any(|entry| entry.socket.is_some() || is_hint(entry));
    match asked.first() {
        Some(one) if nodes.iter().all(|node| node.cluster == one.cluster) => Choice::Found(asked),
        Some(_) => Choice::Several(nodes),
        None if !has_other => Choice::DefaultPorts(nearest),
        None => Choice::Nothing(if nodes.iter().any(Entry::is_current) { nodes } else { nearest }),
    }
}

/// The `hints` that fit, or else the other entries of their clusters that do.
fn meant(all: &[Entry], hints: &[Entry], fits: impl Fn(&Entry) -> bool) -> Vec<Entry> {
    let fellows = only(all, |entry| hints.iter().any(|hint| hint.cluster == entry.cluster));
    only(if hints.iter().any(&fits) { hints } else { &fellows }, fits)
}

fn only(entries: &[Entry], fits: impl Fn(&Entry) -> bool) -> Vec<Entry> {
    entries.iter().filter(|entry| fits(entry)).cloned().collect()
}

/// The entries that fit, or all if none does.
fn prefer(entries: &[Entry], fits: impl Fn(&Entry) -> bool) -> Vec<Entry> {
    if entries.iter().any(&fits) { only(entries, fits) } else { entries.to_vec() }
}
