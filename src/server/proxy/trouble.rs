//! Tells the nodes that this proxy cannot serve, so that the cluster's status names it.

use packmaster_core::proxy::Proxy;
use packmaster_core::types::Now;
use packmaster_proto::control::ProxyTrouble;
use packmaster_proto::proxy::Ping;

/// A start or an election makes clients wait for less than this, and is not reported.
const REPORT_TROUBLE_AFTER_MS: u64 = 2000;

/// Measures for how long the proxy has been unable to serve.
pub(super) struct TroubleReporter {
    proxy_name: String,
    unable_to_serve_since: Option<Now>,
}

impl TroubleReporter {
    pub(super) fn new(proxy_name: String) -> TroubleReporter {
        TroubleReporter { proxy_name, unable_to_serve_since: None }
    }

    /// The trouble to add to `ping`. A proxy of another cluster says that in its pings already.
    pub(super) fn trouble_for_ping(
        &mut self,
        proxy: &Proxy,
        ping: &Ping,
        now: Now,
    ) -> Option<ProxyTrouble> {
        let cause = proxy.why_clients_wait();
        if cause.is_none() || !ping.stray.is_empty() {
            self.unable_to_serve_since = None;
            return None;
        }
        let since = *self.unable_to_serve_since.get_or_insert(now);
        if now.since_ms(since) < REPORT_TROUBLE_AFTER_MS {
            return None;
        }
        Some(ProxyTrouble {
            name: self.proxy_name.clone(),
            cause: cause?.into(),
            ..Default::default()
        })
    }
}
