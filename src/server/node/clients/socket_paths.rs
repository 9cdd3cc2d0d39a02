//! Keeps Unix sockets at their paths. A cleaner of temporary files may remove one, and no connected client notices.

use std::sync::Arc;
use std::time::Duration;

use packmaster_core::node::Input;
use slog::{error, warn};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::connections::SharedClientState;
use crate::net::bind::BoundDurusListener;
use crate::system::lock;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Never returns.
pub(super) async fn keep_path(port: &SharedClientState, listener: &Arc<BoundDurusListener>) {
    if !listener.has_path() {
        return std::future::pending().await;
    }
    let name = &listener.name;
    loop {
        sleep(CHECK_INTERVAL).await;
        let checked = listener.clone();
        let Ok(kept) = spawn_blocking(move || checked.keep_path()).await else { continue };
        if kept == Ok(true) {
            warn!(port.log, "the socket was removed, and is created again"; "listener" => name);
            port.accept_interrupt.notify_waiters();
        }
        let before = port.lost_socket();
        match kept {
            Ok(_) => _ = lock(&port.lost_sockets).remove(name),
            Err(why) => {
                if lock(&port.lost_sockets).insert(name.clone(), why.clone()).is_none() {
                    error!(port.log, "new clients cannot connect"; "listener" => name, "why" => why);
                }
            }
        }
        let now = port.lost_socket();
        if now != before {
            port.to_core.put(Input::LostSocket(now.unwrap_or_default()));
        }
    }
}

impl SharedClientState {
    /// A socket that new clients cannot reach, and why.
    pub(crate) fn lost_socket(&self) -> Option<String> {
        lock(&self.lost_sockets).first_key_value().map(|(name, why)| format!("{name}: {why}"))
    }
}
