//! The options `--advertise`, `--peer` and `--http`, which `serve` and `join` have in common.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use packmaster_server::config::{RawConfig, host_and_port};
use packmaster_server::enrolment::address::{format_host_port, listen_address_for};
use packmaster_server::enrolment::options::GivenOptions;

/// The addresses on the command line. If an option is not given, the node keeps its current address.
pub(super) struct AddressOptions<'a> {
    advertised_host: Option<&'a str>,
    peer_address: Option<&'a str>,
    http_address: Option<&'a str>,
}

fn split<'a>(option: &str, address: &'a str) -> Result<(&'a str, u16)> {
    host_and_port(address)
        .with_context(|| format!("{option} takes HOST:PORT, such as 0.0.0.0:4000, not {address:?}"))
}

fn is_ip(host: &str, test: fn(&IpAddr) -> bool) -> bool {
    host.parse().is_ok_and(|ip| test(&ip))
}

impl<'a> AddressOptions<'a> {
    pub fn of(options: &'a GivenOptions) -> AddressOptions<'a> {
        AddressOptions {
            advertised_host: options.advertise.as_deref(),
            peer_address: options.peer.as_deref(),
            http_address: options.http.as_deref(),
        }
    }

    /// Validates the options. Call this before anything is created.
    pub fn validate(&self) -> Result<()> {
        self.http_address.map(|http| split("--http", http)).transpose()?;
        let peer = self.peer_address.map(|peer| split("--peer", peer)).transpose()?;
        if let Some(((host, port), advertise)) = peer.zip(self.advertised_host) {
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
    pub fn apply_to_config(&self, raw: &mut RawConfig) -> Result<()> {
        if let Some(http) = self.http_address {
            raw.listen.http = Some(http.to_owned());
            raw.member.iter_mut().for_each(|member| http.clone_into(&mut member.http));
        }
        if self.advertised_host.is_none() && self.peer_address.is_none() {
            return Ok(());
        }
        let present = raw.member.first().map(|member| &member.peer).or(raw.listen.peer.as_ref());
        let present = present.cloned().unwrap_or_default();
        let (listening_host, present_port) = split("listen.peer", &present)?;
        let present_host = match raw.advertise.clone() {
            Some(advertised) if is_ip(listening_host, IpAddr::is_unspecified) => advertised,
            _ => listening_host.to_owned(),
        };
        let given_peer = self.peer_address.map(|peer| split("--peer", peer)).transpose()?;
        let (given_host, port) = match given_peer {
            // The first invitation moves a loopback port to the network. Repeating the command must not move it back.
            Some((host, port)) if is_ip(host, IpAddr::is_loopback) || host == "localhost" => {
                (None, port)
            }
            Some((host, port)) => (Some(host), port),
            None => (None, present_port),
        };
        let specific = given_host.filter(|host| !is_ip(host, IpAddr::is_unspecified));
        let host = self.advertised_host.or(specific).unwrap_or(&present_host);
        raw.listen.peer = Some(match given_host {
            Some(given) => format_host_port(given, port),
            None => listen_address_for(host, port),
        });
        match raw.member.first_mut() {
            Some(member) => member.peer = format_host_port(host, port),
            None => raw.advertise = Some(host.to_owned()),
        }
        Ok(())
    }
}
