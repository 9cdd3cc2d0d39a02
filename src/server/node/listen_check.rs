//! Tries the addresses of a configuration before `serve` or `join` saves it, so that a mistyped one is not kept.

use crate::config::{Config, DurusAddress};
use crate::net::bind::{self, BindError};

/// How much of a node's start can be tried in this process.
#[derive(Clone, Copy, PartialEq)]
pub enum ListenCheck {
    /// This process becomes the node, so it can open each socket.
    Bind,
    /// A service opens the sockets. It has another user, and may have them open now.
    HostOnly,
}

/// Fails if the node could not listen on an address that `new` has and `saved` has not.
pub fn check_new_addresses(
    new: &Config,
    saved: Option<&Config>,
    check: ListenCheck,
) -> anyhow::Result<()> {
    let known = saved.map_or_default(listen_addresses);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for (key, address) in listen_addresses(new).into_iter().filter(|entry| !known.contains(entry)) {
        let result: Result<(), BindError> = match (check, &address) {
            (ListenCheck::Bind, DurusAddress::Tcp(address)) if key != "listen.durus" => {
                runtime.block_on(bind::bind_tcp(key, address)).map(drop)
            }
            (ListenCheck::Bind, _) => {
                runtime.block_on(bind::bind_durus(key, &address, &new.listen.unix)).map(drop)
            }
            (ListenCheck::HostOnly, DurusAddress::Tcp(address)) => bind::check_local(key, address),
            (ListenCheck::HostOnly, _) => Ok(()),
        };
        // The message has its cause already, which the chain of errors would repeat.
        result.map_err(|error| anyhow::anyhow!("{error}"))?;
    }
    Ok(())
}

fn listen_addresses(config: &Config) -> Vec<(&'static str, DurusAddress)> {
    let listen = &config.listen;
    let mut all =
        Vec::from_iter(listen.durus.iter().map(|address| ("listen.durus", address.clone())));
    all.push(("listen.peer", DurusAddress::Tcp(listen.peer.clone())));
    all.push(("listen.http", DurusAddress::Tcp(listen.http.clone())));
    all
}
