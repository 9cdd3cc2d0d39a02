//! Network links between the nodes that can be cut without root privileges.
//!
//! Each node's configuration names relays in place of the other nodes' peer ports: n1 reaches 127.0.0.1:3973 at
//! 127.0.72.1:3973. So the relays need no further ports, and `ctl` and proxies reach every node directly. A cut link is
//! silent, like a pulled cable: nothing arrives, not even the end of a connection, until it is reconnected.

use std::io::{self, ErrorKind};
use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::nodes::NodePlan;

const BUFFER_BYTES: usize = 64 << 10;
/// Interval between attempts to reach a node whose port refuses.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(10);

/// Pairs of node ids. Both directions are cut.
type Cuts = Vec<[u64; 2]>;

/// The TCP relays between all pairs of nodes, and the set of links that are cut.
pub struct Relays {
    cut_links: watch::Sender<Cuts>,
    _runtime: Runtime,
}

/// The address at which `from` reaches the peer port of `to`.
pub fn relay_address(from: &NodePlan, to: &NodePlan) -> String {
    let (_, port) = to.peer.rsplit_once(':').expect("we made it");
    format!("127.0.72.{}:{port}", from.id)
}

impl Relays {
    pub fn start(nodes: &[NodePlan]) -> anyhow::Result<Relays> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("relays").enable_all().build()?;
        let cut_links = watch::Sender::default();
        for from in nodes {
            for to in nodes.iter().filter(|to| to.id != from.id) {
                let address = relay_address(from, to);
                let listener = runtime.block_on(TcpListener::bind(&address));
                let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
                let link =
                    CuttableLink { node_ids: [from.id, to.id], cut_links: cut_links.subscribe() };
                runtime.spawn(relay(listener, address, to.peer.clone(), link));
            }
        }
        Ok(Relays { cut_links, _runtime: runtime })
    }

    /// Cuts exactly these links, and reconnects all others.
    pub fn set_cut_links(&self, cuts: Cuts) {
        self.cut_links.send_replace(cuts);
    }
}

/// The link between two nodes, as its relay sees it: whole or cut.
#[derive(Clone)]
struct CuttableLink {
    node_ids: [u64; 2],
    cut_links: watch::Receiver<Cuts>,
}

impl CuttableLink {
    async fn wait_until_not_cut(&mut self) {
        let [a, b] = self.node_ids;
        let is_whole = |cuts: &Cuts| !cuts.contains(&[a, b]) && !cuts.contains(&[b, a]);
        // Fails only when the playground ends.
        let _ = self.cut_links.wait_for(is_whole).await;
    }
}

/// Relays connections, and refuses them while `target` does, since nodes replace a master at once if its port refuses.
async fn relay(mut listener: TcpListener, address: String, target: String, link: CuttableLink) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => _ = connections.spawn(relay_connection(stream, target.clone(), link.clone())),
                Err(_) => tokio::time::sleep(RECONNECT_INTERVAL).await,
            },
            Some(ended) = connections.join_next() => {
                if matches!(ended, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused) {
                    drop(listener);
                    listener = rebind_when_target_is_up(&address, &target).await;
                }
            }
        }
    }
}

async fn rebind_when_target_is_up(address: &str, target: &str) -> TcpListener {
    loop {
        tokio::time::sleep(RECONNECT_INTERVAL).await;
        if TcpStream::connect(target).await.is_ok()
            && let Ok(listener) = TcpListener::bind(address).await
        {
            return listener;
        }
    }
}

async fn relay_connection(
    mut near: TcpStream,
    target: String,
    mut link: CuttableLink,
) -> io::Result<()> {
    link.wait_until_not_cut().await;
    let mut far = TcpStream::connect(target).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let (near_read, near_write) = near.split();
    let (far_read, far_write) = far.split();
    let outward = copy_while_link_is_up(near_read, far_write, link.clone());
    let inward = copy_while_link_is_up(far_read, near_write, link);
    tokio::try_join!(outward, inward)?;
    Ok(())
}

async fn copy_while_link_is_up(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut link: CuttableLink,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await;
        link.wait_until_not_cut().await;
        match read? {
            0 => return to.shutdown().await,
            len => to.write_all(&buffer[..len]).await?,
        }
    }
}
