//! The first message on every connection, in both directions: it identifies the sender, and shows whether the right
//! node was reached.
//!
//! The connecting side speaks first. The accepting side always answers with its own hello, even if it refuses the
//! connection, so that both sides can log what does not match.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::types::{BootId, NodeId};
use packmaster_core::versions::{self, VersionMismatch};
use packmaster_proto::control::{self, Hello, Lane};

use super::address_book::{self, AddressBook};
use super::agreed;
use super::tokens::AddressValidationTokens;
use crate::config::{Config, Member, host_and_port};
use crate::node::datadir::identity::IdentityError;
use crate::security::{Identity, Role};

#[derive(Clone)]
pub struct OwnIdentity {
    pub cluster: String,
    pub node: NodeId,
    pub name: String,
    pub boot: BootId,
    pub disk_uuid: [u8; 16],
    /// Settings that should be the same on all nodes (see `agreed`).
    pub agreed: Arc<[String]>,
    pub tokens: AddressValidationTokens,
    /// The greatest id that a member ever had; 0 while this node has no state of the cluster.
    pub last_node: Arc<AtomicU64>,
    /// Distinguishes this cluster from others with the same name. Set once the core knows it.
    pub origin: Arc<OnceLock<Bytes>>,
    /// This node's configured peer address has changed, and the cluster does not know that yet.
    pub moved: Arc<AtomicBool>,
    /// What the configuration says about this node.
    pub member: Arc<control::Member>,
}

/// Who is at the other end of a connection.
#[derive(Debug, PartialEq)]
pub enum PeerKind {
    /// ctl or another administrative tool.
    Admin,
    Proxy,
    Peer {
        node: NodeId,
        lane: Lane,
        disk_uuid: [u8; 16],
    },
    /// A node that is not a member, with its own description of itself.
    Newcomer(control::Member),
}

/// Why the other side of a connection is refused. "It" in the texts is that side.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum HelloError {
    #[error(transparent)]
    Version(VersionMismatch),
    #[error("it belongs to cluster {theirs:?}, but this node to {ours:?}")]
    OtherCluster { theirs: String, ours: String },
    #[error(
        "one of the two nodes has the data directory of another cluster of the same name. Stop the node that all \
         others refuse, and start it with its own directory or an empty one"
    )]
    OtherOrigin,
    #[error("it claims to be node {0}, which is this node")]
    OwnId(NodeId),
    #[error("it claims to be node {0}, which is not a member of this cluster")]
    NotMember(NodeId),
    #[error("there is no lane {0}")]
    UnknownLane(i32),
    #[error("its hello has no boot id")]
    NoBootId,
    #[error("its hello's disk uuid is not 16 bytes")]
    DiskUuid,
    #[error(
        "node {found} answers at this address instead of {name} (node {expected}): check the members' addresses"
    )]
    OtherNode { found: NodeId, name: String, expected: NodeId },
    #[error("its certificate is that of {shown}, not of node {name} of cluster {cluster}")]
    NotThatNode { shown: Identity, name: String, cluster: String },
    #[error(
        "this certificate is that of {shown}, not of an administrator of cluster {cluster}. To issue one: packmaster \
         cert admin NAME --role ROLE"
    )]
    NotAdministrator { shown: Identity, cluster: String },
    #[error(
        "this certificate is that of {0}, not of a proxy. To issue one: packmaster cert proxy NAME"
    )]
    NotProxy(Identity),
}

impl OwnIdentity {
    /// Whether this node is a member that the state of a peer, with this greatest id, does not have.
    pub(in crate::node) fn was_added_after(&self, last_node: u64) -> bool {
        (1..self.node.0).contains(&last_node)
            && self.node.0 <= self.last_node.load(Ordering::Acquire)
    }

    pub(in crate::node) fn new(
        config: &Config,
        boot: BootId,
        disk_uuid: [u8; 16],
    ) -> Result<OwnIdentity, IdentityError> {
        let others = config.members.iter().map(|member| member.id).filter(|id| *id != config.node);
        Ok(OwnIdentity {
            cluster: config.cluster.clone(),
            node: config.node,
            name: config.me().name.clone(),
            boot,
            disk_uuid,
            agreed: agreed::shared_setting_lines(config).into(),
            tokens: AddressValidationTokens::new(others).map_err(IdentityError::Random)?,
            last_node: Arc::default(),
            origin: Arc::default(),
            moved: Arc::default(),
            member: Arc::new(address_book::member_to_protobuf(config.me())),
        })
    }

    pub fn hello(&self, lane: Lane) -> Hello {
        Hello {
            cluster: self.cluster.clone(),
            node: self.node.0,
            boot: self.boot.0,
            disk_uuid: self.disk_uuid.to_vec().into(),
            lane: lane.into(),
            agreed: if lane == Lane::Control { self.agreed.to_vec() } else { Vec::new() },
            last_node: self.last_node.load(Ordering::Acquire),
            member: (lane == Lane::Control).then(|| (*self.member).clone()),
            origin: self.origin.get().cloned().unwrap_or_default(),
            moved: self.moved.load(Ordering::Acquire),
            takes_pulses: true,
            ..versions::hello()
        }
    }

    /// Checks the hello of an accepted connection, and returns who sent it.
    pub fn admit(&self, hello: &Hello, book: &AddressBook) -> Result<PeerKind, HelloError> {
        match (versions::negotiate(hello), self.identify(hello, book)) {
            // A newcomer is turned away anyway. Its admission then fails for its version, which `join` prints.
            (Ok(_), kind) | (Err(VersionMismatch::TooOld(_)), kind @ Ok(PeerKind::Newcomer(_))) => {
                kind
            }
            (Err(why), _) => Err(HelloError::Version(why)),
        }
    }

    fn identify(&self, hello: &Hello, book: &AddressBook) -> Result<PeerKind, HelloError> {
        // A tool may leave the cluster's name empty, to accept any cluster.
        let tool = hello.node == 0;
        self.check_cluster(hello, tool)?;
        if tool {
            return Ok(if hello.proxy { PeerKind::Proxy } else { PeerKind::Admin });
        }
        let node = NodeId(hello.node);
        if node == self.node {
            return Err(HelloError::OwnId(node));
        }
        let lane = Lane::try_from(hello.lane).map_err(|_| HelloError::UnknownLane(hello.lane))?;
        if hello.boot == 0 {
            return Err(HelloError::NoBootId);
        }
        let disk_uuid = hello.disk_uuid[..].try_into();
        let disk_uuid = disk_uuid.map_err(|_| HelloError::DiskUuid)?;
        if book.find(node).is_none() {
            return match hello.member.clone() {
                Some(member) if member.id == node.0 && host_and_port(&member.peer).is_some() => {
                    let disk_uuid = hello.disk_uuid.clone();
                    let release = versions::release_of(hello);
                    Ok(PeerKind::Newcomer(control::Member { disk_uuid, release, ..member }))
                }
                _ => Err(HelloError::NotMember(node)),
            };
        }
        Ok(PeerKind::Peer { node, lane, disk_uuid })
    }

    /// Checks that the answer at the peer's address comes from the peer.
    pub fn check_answer(&self, hello: &Hello, peer: &Member) -> Result<(), HelloError> {
        self.check_version_and_cluster(hello, false)?;
        let found = NodeId(hello.node);
        if found != peer.id {
            let name = peer.name.clone();
            return Err(HelloError::OtherNode { found, name, expected: peer.id });
        }
        Ok(())
    }

    /// Checks that this certificate is that of the member with this name.
    pub(crate) fn check_certificate(&self, shown: &Identity, name: &str) -> Result<(), HelloError> {
        let cluster = &self.cluster;
        if (shown.role, &*shown.name, &shown.cluster) == (Role::Node, name, cluster) {
            return Ok(());
        }
        // The name may come from a node that is not a member.
        let name = printable(name);
        Err(HelloError::NotThatNode { shown: shown.clone(), name, cluster: cluster.clone() })
    }

    /// Checks that the certificate of an accepted connection allows what its hello claims.
    pub fn certify(
        &self,
        visitor: &PeerKind,
        shown: &Identity,
        book: &AddressBook,
    ) -> Result<(), HelloError> {
        match visitor {
            PeerKind::Peer { node, .. } => {
                self.check_certificate(shown, &book.certified_name(*node, &shown.name))
            }
            PeerKind::Newcomer(member) => self.check_certificate(shown, &member.name),
            PeerKind::Admin if !shown.role.is_administrator() || shown.cluster != self.cluster => {
                let cluster = self.cluster.clone();
                Err(HelloError::NotAdministrator { shown: shown.clone(), cluster })
            }
            PeerKind::Proxy if shown.role != Role::Proxy || shown.cluster != self.cluster => {
                Err(HelloError::NotProxy(shown.clone()))
            }
            PeerKind::Admin | PeerKind::Proxy => Ok(()),
        }
    }

    pub(in crate::node) fn check_version_and_cluster(
        &self,
        hello: &Hello,
        may_be_empty: bool,
    ) -> Result<(), HelloError> {
        versions::negotiate(hello).map_err(HelloError::Version)?;
        self.check_cluster(hello, may_be_empty)
    }

    fn check_cluster(&self, hello: &Hello, may_be_empty: bool) -> Result<(), HelloError> {
        if hello.cluster != self.cluster && !(may_be_empty && hello.cluster.is_empty()) {
            let theirs: String = hello.cluster.chars().take(64).collect();
            return Err(HelloError::OtherCluster { theirs, ours: self.cluster.clone() });
        }
        if self.origin.get().is_some_and(|ours| !hello.origin.is_empty() && hello.origin != ours) {
            return Err(HelloError::OtherOrigin);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use packmaster_core::node::io::LANES;

    use super::*;
    use crate::config::{Config, EXAMPLE};

    fn me(node: u64) -> OwnIdentity {
        let (node, boot) = (NodeId(node), BootId(77));
        OwnIdentity {
            cluster: "shop".into(),
            node,
            boot,
            name: "n1".into(),
            disk_uuid: [7; 16],
            agreed: Arc::default(),
            tokens: AddressValidationTokens::default(),
            last_node: Arc::default(),
            origin: Arc::default(),
            moved: Arc::default(),
            member: Arc::new(control::Member {
                id: node.0,
                peer: "h:1".into(),
                ..Default::default()
            }),
        }
    }

    #[test]
    fn a_certificate_counts_for_its_own_name_only() {
        let config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        let (me, book) = (me(1), AddressBook::new(&config));
        let shown = |cluster: &str, role, name: &str| Identity {
            cluster: cluster.into(),
            role,
            name: name.into(),
        };
        let peer = PeerKind::Peer { node: NodeId(2), lane: Lane::Live, disk_uuid: [7; 16] };
        let new = control::Member { id: 9, name: "n9".into(), ..Default::default() };
        let new = PeerKind::Newcomer(new);
        let cases = [
            (&peer, shown("shop", Role::Node, "n2"), true),
            (&peer, shown("shop", Role::Node, "n3"), false),
            (&peer, shown("other", Role::Node, "n2"), false),
            (&peer, shown("shop", Role::Admin, "n2"), false),
            (&new, shown("shop", Role::Node, "n9"), true),
            (&new, shown("shop", Role::Node, "n2"), false),
            (&PeerKind::Admin, shown("shop", Role::Viewer, "ann"), true),
            (&PeerKind::Admin, shown("other", Role::Admin, "ann"), false),
            (&PeerKind::Admin, shown("shop", Role::Node, "n2"), false),
        ];
        for (visitor, shown, counts) in cases {
            let judged = me.certify(visitor, &shown, &book);
            assert_eq!(judged.is_ok(), counts, "{visitor:?} {shown}: {judged:?}");
        }
    }

    #[test]
    fn only_members_and_tools_are_admitted() {
        let config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        let (one, two) = (me(1), me(2));
        let book = AddressBook::new(&config);
        let hello = two.hello(Lane::Live);
        let peer = PeerKind::Peer { node: NodeId(2), lane: Lane::Live, disk_uuid: [7; 16] };
        assert_eq!(one.admit(&hello, &book), Ok(peer));
        let tool = versions::hello();
        assert_eq!(one.admit(&tool, &book), Ok(PeerKind::Admin));

        let wrong = [
            (Hello { protocol_version: 9, ..hello.clone() }, "with protocol version 9"),
            (Hello { cluster: "other".into(), ..hello.clone() }, "it belongs to cluster \"other\""),
            (Hello { cluster: "other".into(), ..tool.clone() }, "it belongs to cluster \"other\""),
            (Hello { cluster: String::new(), ..hello.clone() }, "it belongs to cluster \"\""),
            (Hello { node: 1, ..hello.clone() }, "which is this node"),
            (Hello { node: 9, ..hello.clone() }, "not a member"),
            (Hello { lane: LANES.len() as i32, ..hello.clone() }, "there is no lane"),
            (Hello { boot: 0, ..hello.clone() }, "no boot id"),
            (Hello { disk_uuid: bytes::Bytes::new(), ..hello.clone() }, "not 16 bytes"),
        ];
        for (hello, wanted) in wrong {
            let why = one.admit(&hello, &book).unwrap_err().to_string();
            assert!(why.contains(wanted), "{why}");
        }
        let newcomer = one.admit(&me(9).hello(Lane::Control), &book);
        assert_matches!(newcomer, Ok(PeerKind::Newcomer(member)) if member.id == 9);
        two.check_answer(&one.hello(Lane::Live), &config.members[0]).unwrap();
        let why =
            two.check_answer(&one.hello(Lane::Live), &config.members[2]).unwrap_err().to_string();
        assert!(why.contains("node 1 answers at this address instead of n3 (node 3)"), "{why}");
    }
}
