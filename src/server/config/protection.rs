//! Host checks (see `host`) for exposed Durus and HTTP ports, and for file permissions.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::admin::status::certificate::{EXPIRES_SOON_DAYS, expiry_text};

use super::HostConfigProblem::{Odd, Wrong};
use super::{
    AllowedNetworksByPort, Config, DurusAddress, HostConfigProblem, HostSystemFiles, Listener, Tls,
    host_and_port,
};
use crate::security::{AcceptedCallerKind, PortFiles, PortTls};

impl Config {
    pub(super) fn check_durus_and_http_ports(
        &self,
        host: &HostSystemFiles,
        found: &mut Vec<HostConfigProblem>,
    ) {
        found.extend(exposed_port_warnings(
            &self.listen.durus,
            &self.listen.allow,
            &self.listeners,
            host,
        ));
        for listener in &self.listeners {
            if let Some(files) = &listener.tls {
                let key = format!("listener \"{}\", tls", listener.address);
                found.extend(self.port_tls_problems(&key, files, AcceptedCallerKind::Clients));
            }
        }
        if let Some(files) = &self.http.tls {
            let callers = AcceptedCallerKind::Administrators;
            found.extend(self.port_tls_problems("http.tls", files, callers));
        }
    }

    fn port_tls_problems(
        &self,
        key: &str,
        files: &PortFiles,
        callers: AcceptedCallerKind,
    ) -> Vec<HostConfigProblem> {
        let tls = match PortTls::open(files, callers, &self.cluster) {
            Ok(tls) => tls,
            Err(error) => return vec![Wrong(format!("{key}: {error}"))],
        };
        let soon = Some(tls.days_left()).filter(|days| *days < EXPIRES_SOON_DAYS);
        let expiry = soon
            .map(|days| format!("{} {}: renew it", files.cert.display(), expiry_text(days, None)));
        let warnings = expiry.into_iter().chain(tls.unused_lists());
        warnings.map(|text| Odd(format!("{key}: {text}"))).collect()
    }

    pub(super) fn check_file_permissions(&self, found: &mut Vec<HostConfigProblem>) {
        let allows = |path: &Path, bits| path.metadata().is_ok_and(|meta| meta.mode() & bits != 0);
        if allows(&self.data, 0o077) {
            let data = quoted(&self.data.to_string_lossy());
            found.push(Odd(format!(
                "data: other users have access to this directory: chmod 700 {data}"
            )));
        }
        let ports = self.listeners.iter().flat_map(|listener| &listener.tls).chain(&self.http.tls);
        let mut authorities: BTreeSet<_> = ports.flat_map(|files| &files.ca).collect();
        if let Tls::Both(files) | Tls::Required(files) = &self.tls {
            authorities.insert(&files.ca);
        }
        for ca in authorities {
            if allows(ca, 0o002) {
                let ca = quoted(&ca.to_string_lossy());
                found.push(Wrong(format!("tls: every user can add a trusted CA: chmod o-w {ca}")));
            }
            let key = ca.with_file_name("ca.key");
            if key.exists() {
                found.push(Odd(format!(
                    "tls: anyone who reads {} can issue certificates, and no node needs this file: move it to a safe \
                     machine",
                    key.display()
                )));
            }
        }
    }
}

impl Listener {
    /// Whether its clients need no certificate.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.tls.as_ref().is_none_or(|tls| tls.ca.is_none())
    }
}

pub(super) fn exposed_port_warnings(
    plain: &[DurusAddress],
    allow: &AllowedNetworksByPort,
    listeners: &[Listener],
    host: &HostSystemFiles,
) -> Vec<HostConfigProblem> {
    let mut found = Vec::new();
    if allow.durus.is_everybody() {
        let key = "listen.allow.durus";
        found
            .extend(plain.iter().filter_map(|address| exposure_warning(key, address, false, host)));
    }
    for listener in listeners {
        if listener.allow.is_everybody() && listener.is_anonymous() {
            let key = format!("listener \"{}\", allow", listener.address);
            let read_only = listener.access.read_only;
            found.extend(exposure_warning(&key, &listener.address, read_only, host));
        }
    }
    found
}

/// The warning for an address without allowed networks or client certificates; None if only this host can reach it.
fn exposure_warning(
    key: &str,
    address: &DurusAddress,
    read_only: bool,
    host: &HostSystemFiles,
) -> Option<HostConfigProblem> {
    let DurusAddress::Tcp(address) = address else { return None };
    let (name, _) = host_and_port(address)?;
    let can = if read_only {
        "read all objects"
    } else {
        "change all objects, and so run code in every client"
    };
    (!host.is_loopback(name)).then(|| {
        Odd(format!(
            "{key}: is missing, so anyone who reaches {address} can {can}. List the networks of your applications, \
             such as [\"10.0.0.0/24\"]"
        ))
    })
}
