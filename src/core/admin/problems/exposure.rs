//! Ports that admit more than the user has chosen. An upgrade leaves them open, so that it cuts no client off.

use packmaster_proto::control::Exposure;

use super::{Facts, Finding};
use crate::admin::advice::NodeLocation;
use crate::admin::status::authority::{CHECKS_USERS, PRIVATE_SOCKET, private_member};
use crate::admin::status::proxies::newest_reports;
use crate::next_step::{quoted, run};
use crate::types::NodeId;

/// Each member with what it has last reported. A member that is down opens the same ports when it starts.
fn exposures(facts: &Facts<'_>) -> Vec<(NodeLocation, Exposure)> {
    let locations = facts.view.state.members().map(|member| NodeLocation::new(facts.view, member));
    let with_exposure = |at: NodeLocation| Some((at.clone(), *at.process?.exposure?));
    locations.filter_map(with_exposure).collect()
}

pub(super) fn find_open_client_ports(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(at, exposure): (NodeLocation, Exposure)| {
        let (address, command, why) = match exposure {
            Exposure { open_socket_of_systemd: address, .. } if !address.is_empty() => (
                address,
                "systemctl cat packmaster.socket",
                "gets that socket from systemd. Change its ListenStream to 127.0.0.1:2972, or list the networks of \
                 your applications in listen.allow.durus: see \"Socket activation\" in guides/debian.md",
            ),
            Exposure { open_to_all_pods: address, .. } if !address.is_empty() => (
                address,
                "kubectl get configmap packmaster-config packmaster --ignore-not-found",
                "has the ConfigMap of earlier manifests, which admits every pod. To close the port, or to keep it open \
                 for your applications, see \"If there is an earlier ConfigMap\" in guides/kubernetes.md",
            ),
            _ => return None,
        };
        let name = &at.name;
        let text = format!(
            "Other hosts can read and change the database without a certificate, at {address} of {name}."
        );
        Some(Finding::new(text, at.run(command, why)).about(name))
    };
    exposures(facts).into_iter().filter_map(finding).collect()
}

pub(super) fn find_unchecked_peer_ports(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |(at, exposure): (NodeLocation, Exposure)| {
        let (name, address) = (&at.name, exposure.unchecked_peer_port);
        let text = format!("Every user of the host of {name} is an administrator at {address}.");
        let command = format!(
            "touch {}/{CHECKS_USERS} && {{ {}; }}",
            at.data_dir_or_dot(),
            at.restart_command()
        );
        let why = "then checks who connects. If a proxy runs as another user, first list that user's group in \
            ctl.operators. To leave the port open, set tls.mode to \"unprotected\"";
        (!address.is_empty()).then(|| Finding::new(text, at.run(command, why)).about(name))
    };
    exposures(facts).into_iter().filter_map(finding).collect()
}

pub(super) fn find_opened_private_database(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(private) = private_member(facts.view) else { return Vec::new() };
    let exposures = exposures(facts);
    let text = |name: &str| {
        format!(
            "{} serves the database only on a Unix socket, but {name} opens it to every user of its host.",
            private.name
        )
    };
    let join = |directory: &str| {
        let socket = quoted(&format!("{directory}/{PRIVATE_SOCKET}"));
        format!("packmaster join --data {} --listen {socket}", quoted(directory))
    };
    let why = "then has a private socket in place of its port. To keep the port, use --port instead of --listen";
    let has_data = |at: &NodeLocation| {
        facts
            .status
            .node(&at.name)
            .is_some_and(|node| !facts.view.state.is_witness(NodeId(node.id)))
    };
    let mut findings = Vec::new();
    for (at, _) in exposures.iter().filter(|(at, it)| it.has_default_port && has_data(at)) {
        let Some(process) = &at.process else { continue };
        let command = match &process.unit[..] {
            "" => format!("{}; {}", at.stop_command(), join(&process.data_dir)),
            _ => format!("{} --service", join(&process.data_dir)),
        };
        findings.push(Finding::new(text(&at.name), at.run(command, why)).about(&at.name));
    }
    for (proxy, _) in newest_reports(facts.view).filter(|(it, _)| !it.default_port_in.is_empty()) {
        let name = &proxy.name;
        let why = format!("stop the proxy first, or add --service. It {why}");
        let advice = run(join(&proxy.default_port_in), why).on(format!("the host of {name}"));
        findings.push(Finding::new(text(&format!("the proxy {name}")), advice).about(name));
    }
    findings
}
