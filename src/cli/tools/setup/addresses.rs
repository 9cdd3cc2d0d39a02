//! The options `--advertise`, `--peer` and `--http`, which `serve` and `join` have in common.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use packmaster_server::config::{RawConfig, host_and_port};
use packmaster_server::enrolment::address::{joined, listening};

/// The addresses on the command line. If an option is not given, the node keeps its current address.
pub(super) struct AddressOptions<'a> {
    pub advertise: Option<&'a str>,
    pub peer: Option<&'a str>,
    pub http: Option<&'a str>,
}

fn split<'a>(option: &str, address: &'a str) -> Result<(&'a str, u16)> {
    host_and_port(address)
        .with_context(|| format!("{option} takes HOST:PORT, such as 0.0.0.0:4000, not {address:?}"))
}

fn is_ip(host: &str, test: fn(&IpAddr) -> bool) -> bool {
    host.parse().is_ok_and(|ip| test(&ip))
}

impl AddressOptions<'_> {
    /// Validates the options. Call this before anything is created.
    pub fn check(&self) -> Result<()> {
        self.http.map(|http| split("--http", http)).transpose()?;
        let peer = self.peer.map(|peer| split("--peer", peer)).transpose()?;
        if let Some(((host, port), advertise)) = peer.zip(self.advertise) {
            ensure!(
                host == advertise
                    || is_ip(host, IpAddr::is_unspecified)
                    || is_ip(host, IpAddr::is_loopback),
                "--peer and --advertise name different hosts. To listen on all addresses: --peer 0.0.0.0:{port}"
            );
        }
        Ok(())
    }

    /// Applies the options to `raw`, which has a peer address already, and lists only this node or has `join`.
    pub fn apply(&self, raw: &mut RawConfig) -> Result<()> {
        if let Some(http) = self.http {
            raw.listen.http = Some(http.to_owned());
            raw.member.iter_mut().for_each(|member| http.clone_into(&mut member.http));
        }
        if self.advertise.is_none() && self.peer.is_none() {
            return Ok(());
        }
        let present = raw.member.first().map(|member| &member.peer).or(raw.listen.peer.as_ref());
        let present = present.cloned().unwrap_or_default();
        let (listening_host, present_port) = split("listen.peer", &present)?;
        let present_host = match raw.advertise.clone() {
            Some(advertised) if is_ip(listening_host, IpAddr::is_unspecified) => advertised,
            _ => listening_host.to_owned(),
        };
        let (given_host, port) = match self.peer.map(|peer| split("--peer", peer)).transpose()? {
            // The first invitation moves a loopback port to the network. Repeating the command must not move it back.
            Some((host, port)) if is_ip(host, IpAddr::is_loopback) || host == "localhost" => {
                (None, port)
            }
            Some((host, port)) => (Some(host), port),
            None => (None, present_port),
        };
        let specific = given_host.filter(|host| !is_ip(host, IpAddr::is_unspecified));
        let host = self.advertise.or(specific).unwrap_or(&present_host);
        raw.listen.peer =
            Some(given_host.map_or_else(|| listening(host, port), |given| joined(given, port)));
        match raw.member.first_mut() {
            Some(member) => member.peer = joined(host, port),
            None => raw.advertise = Some(host.to_owned()),
        }
        Ok(())
    }
}
