//! Which members this node connects to, and whose connections it accepts.
//!
//! At first these are the members of the configuration. Later the core reports the members and their addresses. A
//! configured address is used as long as the member has not moved, since nodes may reach each other by different
//! addresses. Once a member has moved, its address in the replicated state is used, and the configured address is tried
//! only if the member does not answer at the new one (`links::elsewhere`).

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::control::Role;
use packmaster_core::types::NodeId;
use packmaster_proto::control;
use tokio::sync::watch;

use crate::config::{Config, Member};

/// The members and their addresses, shared between tasks that can wait for changes.
#[derive(Clone)]
pub struct AddressBook(watch::Sender<PeerAddresses>);

#[derive(Default)]
struct PeerAddresses {
    members: Vec<Member>,
    moved: BTreeSet<NodeId>,
    /// For members that have moved: the address in the configuration, if it differs from the new address.
    configured_addresses: BTreeMap<NodeId, String>,
    /// Addresses that members have announced while no majority could agree on them.
    announced_addresses: BTreeMap<NodeId, String>,
    /// The name that each member has reported. After `ctl member set --name`, that is the member's former name.
    reported_names: BTreeMap<NodeId, String>,
}

impl AddressBook {
    pub fn new(config: &Config) -> AddressBook {
        let others = config.members.iter().filter(|member| member.id != config.node);
        let members = others.cloned().collect();
        AddressBook(watch::Sender::new(PeerAddresses { members, ..PeerAddresses::default() }))
    }

    pub fn update(&self, members: Vec<control::Member>, config: &Config) {
        let mut others = PeerAddresses::default();
        for member in members.into_iter().filter(|member| member.id != config.node.0) {
            let moved = member.moved;
            let agreed_name = member.name.clone();
            let reported_name = member.configured.as_ref().map(|own| own.name.clone());
            let replicated = member_from_protobuf(member);
            let listed = config.members.iter().find(|member| member.id == replicated.id);
            let mut member = match listed {
                Some(listed) if !moved || replicated.peer.is_empty() => listed.clone(),
                Some(listed) => {
                    if listed.peer != replicated.peer {
                        others.configured_addresses.insert(replicated.id, listed.peer.clone());
                    }
                    replicated
                }
                None => replicated,
            };
            if let Some(reported) = reported_name {
                member.name = agreed_name;
                others.reported_names.insert(member.id, reported);
            }
            if moved {
                others.moved.insert(member.id);
            }
            if !member.peer.is_empty() {
                others.members.push(member);
            }
        }
        self.0.send_replace(others);
    }

    pub fn members(&self) -> Vec<Member> {
        self.borrow_addresses().members.clone()
    }

    pub fn find(&self, id: NodeId) -> Option<Member> {
        self.borrow_addresses().members.iter().find(|member| member.id == id).cloned()
    }

    /// The name that this member's certificate must have. A renamed member may use its old or its new name.
    pub(crate) fn certified_name(&self, id: NodeId, name_in_certificate: &str) -> String {
        let reported = self.borrow_addresses().reported_names.get(&id).cloned();
        let reported = reported.filter(|name| name == name_in_certificate);
        reported.or_else(|| Some(self.find(id)?.name)).unwrap_or_default()
    }

    /// Whether the cluster has agreed on a new address of this member, so that all nodes use the same one.
    pub(super) fn has_moved(&self, id: NodeId) -> bool {
        self.borrow_addresses().moved.contains(&id)
    }

    /// For a member that has moved: its address in this node's configuration, if that differs from the new address.
    pub(crate) fn configured(&self, id: NodeId) -> Option<String> {
        self.borrow_addresses().configured_addresses.get(&id).cloned()
    }

    /// Records an address that a member has announced. It is used until the list of members changes.
    pub(super) fn record_announced_address(&self, id: NodeId, address: &str) {
        self.0.send_modify(|others| _ = others.announced_addresses.insert(id, address.to_owned()));
    }

    pub(super) fn announced_address(&self, id: NodeId) -> Option<String> {
        self.borrow_addresses().announced_addresses.get(&id).cloned()
    }

    /// The members as reported to other nodes, which may be behind and not know a member yet.
    pub(crate) fn members_for_hello(&self) -> Vec<control::Member> {
        let all = self.borrow_addresses();
        let describe = |member: &Member| {
            let name =
                all.reported_names.get(&member.id).filter(|name| **name != member.name).cloned();
            let configured = name.map(|name| control::Configured { name, ..Default::default() });
            control::Member { configured, ..member_to_protobuf(member) }
        };
        all.members.iter().map(describe).collect()
    }

    /// Returns when this node no longer accepts connections from the node `id`.
    pub(crate) async fn until_unlisted(&self, id: NodeId) {
        let is_unlisted =
            |others: &PeerAddresses| others.members.iter().all(|member| member.id != id);
        self.0.subscribe().wait_for(is_unlisted).await.expect("this book is the sender");
    }

    fn borrow_addresses(&self) -> watch::Ref<'_, PeerAddresses> {
        self.0.borrow()
    }
}

/// Whether this node's configured peer address has changed since it was last reported to the cluster, and the cluster
/// does not have the new address yet.
pub(crate) fn has_this_node_moved(members: &[control::Member], config: &Config) -> bool {
    let peer = &config.me().peer;
    let me = members.iter().find(|member| member.id == config.node.0);
    me.is_some_and(|me| {
        me.peer != *peer && me.configured.as_ref().is_some_and(|before| before.peer != *peer)
    })
}

pub(in crate::node) fn member_from_protobuf(member: control::Member) -> Member {
    let role = Role::from_name(&member.role).unwrap_or(Role::Voter);
    let control::Member { id, name, durus, peer, http, priority, may_be_master, .. } = member;
    Member { id: NodeId(id), name, durus, peer, http, priority, may_be_master, role }
}

/// A member as nodes describe it to each other.
pub(crate) fn member_to_protobuf(member: &Member) -> control::Member {
    member.message()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::EXAMPLE;

    #[test]
    fn addresses_of_the_configuration_come_first() {
        let config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        let book = AddressBook::new(&config);
        assert_eq!(book.members().len(), 2, "without this node");
        let told =
            |id: u64, peer: &str| control::Member { id, peer: peer.into(), ..Default::default() };
        book.update(vec![told(1, "x:1"), told(3, "x:3"), told(4, "x:4"), told(5, "")], &config);
        let peers: Vec<String> = book.members().into_iter().map(|member| member.peer).collect();
        assert_eq!(peers, ["10.0.0.3:3972", "x:4"]);
        assert!(book.find(NodeId(2)).is_none(), "it is no longer a member");
    }

    #[test]
    fn a_member_that_has_moved_is_where_the_cluster_says() {
        let config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        let book = AddressBook::new(&config);
        let told = |id: u64, peer: &str, before: &str| control::Member {
            id,
            peer: peer.into(),
            moved: true,
            configured: Some(control::Configured { peer: before.into(), ..Default::default() }),
            ..Default::default()
        };
        book.update(vec![told(2, "new:2", "new:2"), told(3, "10.0.0.3:3972", "")], &config);
        let place = |id| (book.find(NodeId(id)).unwrap().peer, book.configured(NodeId(id)));
        assert_eq!(place(2), ("new:2".to_owned(), Some("10.0.0.2:3972".to_owned())));
        assert_eq!(place(3), ("10.0.0.3:3972".to_owned(), None), "it is back");

        let me = &config.me().peer;
        let moved =
            |peer: &str, before: &str| has_this_node_moved(&[told(1, peer, before)], &config);
        assert!(moved("old:1", "old:1"), "the configuration was edited");
        assert!(!moved(me, "old:1"), "and the cluster knows that");
        assert!(!moved("new:1", me), "an administrator has said where it is");
        assert!(!has_this_node_moved(&[], &config), "it is new");
    }
}
