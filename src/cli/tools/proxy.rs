//! `packmaster proxy`. Its `status` and `reload` reach all proxies of the host.

use std::process::ExitCode;

use packmaster_server::{errln, proxy};

use crate::client::host::{self, Choice, Purpose};

/// Beside a stopped proxy, the status fails even if the host's other proxies are ready.
pub fn run(args: proxy::Args) -> ExitCode {
    let all = if proxy::is_status_of_all(&args) { host::inventory(&[]) } else { Vec::new() };
    let code = proxy::run(args);
    match host::choose(&all, Purpose::Proxies) {
        Choice::Found(here) if here.iter().all(|proxy| proxy.pid.is_none()) => {
            here.iter().for_each(|proxy| errln!("{}", host::describe(proxy)));
            ExitCode::FAILURE
        }
        _ => code,
    }
}
