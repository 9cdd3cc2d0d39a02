//! The proxies that are connected to this node.
//!
//! Every proxy is told this node's state, so that it can choose. For one that *follows* this node, requests are passed on to the master
//! and answers back, and `feed` sends changes and answers loads. Nothing here belongs to a session, and nothing is repeated: the
//! proxy does that.

mod expiry;
mod feed;

use std::collections::BTreeMap;

use roaring::RoaringTreemap;
use serde::{Deserialize, Serialize};

use self::expiry::Expiry;
use self::feed::{Feed, Flip};
use crate::admin::shell::printable;
use crate::delays::{LINK_SILENT_MS, NODE_SILENT_MS, PING_EVERY_MS};
use crate::durus::{Answer, Ask, Limits};
use crate::node::core::Action;
use crate::node::core::context::{Context, Handled, bad};
use crate::proto::control::{ProxyReport, peer_message};
use crate::proto::proxy::link_message::Kind;
use crate::proto::proxy::{LinkMessage, NodeState, Ping, Pong};
use crate::proto::replication as pb;
use crate::replication::requests::{self, Reply, Request};
use crate::shelf::Prefetched;
use crate::types::{BootId, CommitId, ConnId, Generation, LinkId, NodeId, Now, Seq};

/// Characters of the name that a proxy gives itself.
const NAME_MAX: usize = 64;
const PONG_EVERY_US: u64 = PING_EVERY_MS * 1500;

#[derive(Default, Serialize, Deserialize)]
pub struct Proxies {
    links: BTreeMap<LinkId, Link>,
    flip: Option<Flip>,
    /// What `poll` has last acted on: the state, the newest transaction for proxies, and the last Raft index.
    polled: (NodeState, Seq, u64),
    due_us: u64,
    /// Number of reads of the disk so far.
    reads: u64,
    expiry: Expiry,
}

#[derive(Serialize, Deserialize)]
struct Link {
    peer: String,
    heard: Now,
    pong_due_us: u64,
    follower: Option<Follower>,
}

#[derive(Serialize, Deserialize)]
struct Follower {
    proxy: BootId,
    incarnation: u64,
    enrolled: u64,
    name: String,
    clients: u64,
    /// Recent commits and conflicts.
    outcomes: (u64, u64),
    feed: Feed,
}

impl Proxies {
    pub fn on_opened(&mut self, link: LinkId, peer: String, cx: &Context) {
        self.links.insert(link, Link { peer, heard: cx.now, pong_due_us: 0, follower: None });
        self.due_us = 0;
    }

    pub fn on_closed(&mut self, link: LinkId) {
        self.links.remove(&link);
    }

    pub fn on_message(&mut self, link: LinkId, message: LinkMessage, cx: &mut Context) {
        if let Err(wrong) = self.take(link, message, cx) {
            self.links.remove(&link);
            cx.out.push(Action::LinkClose { link, reason: wrong.why().to_owned() });
        }
    }

    fn take(&mut self, id: LinkId, message: LinkMessage, cx: &mut Context) -> Handled {
        let Some(link) = self.links.get_mut(&id) else { return Ok(()) };
        link.heard = cx.now;
        let LinkMessage { incarnation, kind: Some(kind) } = message else { return Ok(()) };
        let state = self.polled.0;
        match (kind, &mut link.follower) {
            (Kind::Ping(ping), follower) => {
                follower.take_if(|_| !ping.follows);
                if let Some(follower) = follower {
                    follower.clients = ping.clients;
                    follower.outcomes = (ping.recent_commits, ping.recent_conflicts);
                    follower.feed.on_ping(&ping);
                }
                link.pong(id, ping.sent_us, state, cx);
            }
            (Kind::Follow(it), follower)
                if incarnation > 0 && BootId(it.proxy).for_proxy().0 == it.proxy =>
            {
                let name: String = it.name.chars().take(NAME_MAX).collect();
                *follower = Some(Follower {
                    proxy: BootId(it.proxy),
                    incarnation,
                    enrolled: it.enrolled,
                    name: format!("{} ({})", printable(&name), link.peer),
                    clients: 0,
                    outcomes: (0, 0),
                    feed: Feed::new(id, incarnation, &it),
                });
            }
            (Kind::Load(load), Some(follower)) => follower.feed.on_load(load)?,
            (Kind::Register(it), Some(follower)) => return follower.pass_register(it, cx),
            (Kind::Request(it), Some(follower)) => return follower.pass_request(id, it, cx),
            _ => return bad("it has sent a message that no proxy sends here"),
        }
        if link.serve(state, self.flip.as_ref(), &mut self.reads, cx) {
            self.due_us = 0;
        }
        Ok(())
    }

    pub fn on_reply(&self, from: NodeId, reply: Reply, cx: &mut Context) {
        if let Some((link, incarnation)) = self.link_of(reply.boot)
            && cx.believes_answer(from, &reply.answer)
        {
            cx.out.push(Action::on_link(
                link,
                incarnation,
                Kind::Reply(requests::put_reply(reply)),
            ));
        }
    }

    pub fn on_register_reply(&self, reply: pb::RegisterReply, cx: &mut Context) -> Handled {
        if let Some((link, incarnation)) = self.link_of(BootId(reply.boot)) {
            cx.out.push(Action::on_link(link, incarnation, Kind::RegisterReply(reply)));
        }
        Ok(())
    }

    /// With its incarnation. This node may not have noticed yet that an earlier link of the proxy is gone.
    fn link_of(&self, proxy: BootId) -> Option<(LinkId, u64)> {
        let its = self.followers().filter(|(.., it)| it.proxy == proxy);
        its.map(|(id, _, it)| (id, it.incarnation)).max_by_key(|(_, incarnation)| *incarnation)
    }

    fn followers(&self) -> impl Iterator<Item = (LinkId, &Link, &Follower)> {
        self.links.iter().filter_map(|(id, link)| Some((*id, link, link.follower.as_ref()?)))
    }

    /// The sender's name, if this is a ping of a proxy that follows this node.
    pub fn as_ping<'a>(&self, link: LinkId, message: &'a LinkMessage) -> Option<(&str, &'a Ping)> {
        let Some(Kind::Ping(ping)) = &message.kind else { return None };
        Some((&self.links.get(&link)?.follower.as_ref()?.name, ping))
    }

    /// Adds the proxies' recent commits and conflicts to those of this node's own clients.
    pub fn add_outcomes(&self, own: (u64, u64)) -> (u64, u64) {
        let add = |sum: u64, said: u64| sum + said.min(u32::MAX.into());
        self.followers()
            .fold(own, |sum, (.., it)| (add(sum.0, it.outcomes.0), add(sum.1, it.outcomes.1)))
    }

    /// Whether this read of the disk was made for a proxy.
    pub fn has_asked(&self, read: ConnId) -> bool {
        read.0 >= feed::FIRST_READ
    }

    pub fn on_prefetched(&mut self, number: ConnId, read: Prefetched, cx: &mut Context) {
        cx.file.shelf.give(read);
        let followers = self.links.values_mut().filter_map(|link| link.follower.as_mut());
        followers.for_each(|it| it.feed.on_read(number));
        self.due_us = 0;
    }

    /// The current file has replaced one of generation `from`. None: it is not known what that has removed.
    pub fn on_flipped(&mut self, from: Generation, removed: Option<&RoaringTreemap>, cx: &Context) {
        self.flip =
            removed.filter(|_| cx.control.proxies().len() > 0).map(|it| Flip::new(from, it, cx));
        self.due_us = 0;
    }

    /// The oldest state that a proxy may still read.
    pub fn reads_before(&self) -> Option<Seq> {
        self.followers().filter_map(|(.., it)| it.feed.oldest()).min()
    }

    pub fn poll_expiry(&mut self, cx: &mut Context) {
        if self.expiry.is_due(cx) {
            self.expiry.poll(&self.report(cx), cx);
        }
    }

    /// Called at the end of every step. `serving`: whether this node serves its own clients; `counts`: for `ctl top`.
    pub fn poll(&mut self, serving: bool, counts: bool, cx: &mut Context) {
        if self.links.is_empty() {
            return;
        }
        let state = state(serving, counts, cx);
        let before =
            std::mem::replace(&mut self.polled, (state, feed::newest(cx), cx.control.applied()));
        if before == self.polled && cx.now.mono_us < self.due_us {
            return;
        }
        self.due_us = u64::MAX;
        self.links.retain(|id, link| {
            if cx.now.since_ms(link.heard) >= LINK_SILENT_MS {
                cx.out.push(Action::LinkClose { link: *id, reason: "the proxy is silent".into() });
                return false;
            }
            if state != before.0 || cx.now.mono_us >= link.pong_due_us {
                link.pong(*id, 0, state, cx);
            }
            let has_more = link.serve(state, self.flip.as_ref(), &mut self.reads, cx);
            self.due_us = self.due_us.min(if has_more { 0 } else { link.pong_due_us });
            true
        });
    }

    /// In microseconds of the monotonic clock.
    pub fn due_us(&self) -> Option<u64> {
        (!self.links.is_empty()).then_some(self.due_us)
    }

    pub fn report(&self, cx: &Context) -> Vec<ProxyReport> {
        let heard =
            self.followers().filter(|(_, link, _)| cx.now.since_ms(link.heard) < NODE_SILENT_MS);
        let report = |it: &Follower| ProxyReport {
            id: it.proxy.0,
            incarnation: it.incarnation,
            name: it.name.clone(),
            clients: it.clients,
        };
        heard.map(|(.., it)| report(it)).collect()
    }
}

fn state(serving: bool, counts: bool, cx: &Context) -> NodeState {
    let (me, master) = (cx.setup.id, cx.followed_master());
    NodeState {
        epoch: master.map_or(0, |(epoch, _)| epoch.0),
        serves: serving && cx.voter.quarantined.is_none() && cx.is_current_file(),
        hears_master: master.is_some_and(|(_, id)| id == me || cx.is_heard(id)),
        is_master: master.is_some_and(|(_, id)| id == me),
        drained: cx.control.sends_clients_away(me) || cx.is_leaving(),
        counts,
    }
}

impl Link {
    fn pong(&mut self, id: LinkId, sent_us: u64, state: NodeState, cx: &mut Context) {
        self.pong_due_us = cx.now.mono_us + PONG_EVERY_US;
        let pong = Pong {
            sent_us,
            unheard_ms: cx.now.since_ms(self.heard),
            name: cx.control.member(cx.setup.id).map_or(&cx.setup.me.name, |me| &me.name).clone(),
            origin: cx.control.origin().map(|it| it.to_vec().into()).unwrap_or_default(),
            seq: feed::newest(cx).0,
            state: Some(state),
        };
        cx.out.push(Action::on_link(id, 0, Kind::Pong(pong)));
    }

    /// Returns whether more can be done at once.
    fn serve(
        &mut self,
        state: NodeState,
        flip: Option<&Flip>,
        reads: &mut u64,
        cx: &mut Context,
    ) -> bool {
        let Some(it) = &mut self.follower else { return false };
        // Without this enrollment, the proxy's position may be one of another history.
        let is_ours = cx.control.enrolled(it.proxy) == Some(it.enrolled);
        is_ours && state.serves && it.feed.serve(flip, reads, cx)
    }
}

impl Follower {
    fn pass_register(&self, register: pb::Register, cx: &mut Context) -> Handled {
        if register.boot != self.proxy.0
            || register.proxy.is_none_or(|it| it.incarnation != self.incarnation)
        {
            return bad("it registers in the name of another");
        }
        if let Some((_, master)) =
            cx.followed_master().filter(|(epoch, _)| epoch.0 == register.epoch)
        {
            cx.send(master, peer_message::Kind::Register(register));
        }
        Ok(())
    }

    fn pass_request(&self, link: LinkId, request: pb::ClientRequest, cx: &mut Context) -> Handled {
        let request = requests::request(request)?;
        let Request { epoch, boot, incarnation, id, .. } = request;
        let is_own_commit = match &request.ask {
            Ask::Commit(commit) => commit.commit_id == CommitId::new(boot, id),
            Ask::CommitAgain { commit_id, .. } => *commit_id == CommitId::new(boot, id),
            _ => true,
        };
        if (boot, incarnation) != (self.proxy, self.incarnation) || !is_own_commit {
            return bad("it asks in the name of another");
        }
        if let Some(key) = exceeded(&request.ask, &cx.setup.limits) {
            let answer = Answer::Refused(format!(
                "the commit exceeds limits.{key} of node {}",
                cx.setup.me.name
            ));
            let reply = requests::put_reply(Reply { epoch, boot, id, answer });
            cx.out.push(Action::on_link(link, incarnation, Kind::Reply(reply)));
        } else if let Some((_, master)) = cx.followed_master().filter(|(of, _)| *of == epoch) {
            cx.ask(master, request);
        }
        Ok(())
    }
}

/// A proxy has limits of its own, which may be higher.
fn exceeded(ask: &Ask, limits: &Limits) -> Option<&'static str> {
    let Ask::Commit(commit) = ask else { return None };
    let longest = commit.records.iter().map(|(_, record)| record.len() as u64).max();
    [
        (commit.bytes() > limits.transaction_bytes_max, "transaction_bytes_max"),
        (commit.records.len() > limits.objects_per_transaction_max, "objects_per_transaction_max"),
        (longest > Some(limits.record_bytes_max), "record_bytes_max"),
    ]
    .into_iter()
    .find_map(|(is_exceeded, key)| is_exceeded.then_some(key))
}
