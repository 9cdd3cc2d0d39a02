//! `ctl upgrade check`: whether the nodes may be upgraded, one at a time, to the version of the running binary.

use packmaster_core::admin::model::words::NodeRole;
use packmaster_core::admin::model::{NodeStatus, Status, Verdict};
use packmaster_core::admin::render::shell::printable;
use packmaster_core::admin::status::proxies::ProxyVersion;
use packmaster_core::control::COMMAND_LEVEL;
use packmaster_core::versions::{
    DIRECTORY_FORMAT, PROGRAM_VERSION, PROTOCOLS, ProtocolVersionRange, Release, skips_a_release,
};
use serde::Serialize;

use crate::client::{Client, Failure};
use crate::ctl::CtlOutput;
use crate::ctl::observe::status::fetch_settled_status;

const PACK_IN_PROGRESS_MESSAGE: &str = "A pack is in progress, and an election would cancel it. \
    To wait for its end: packmaster ctl pack --wait";

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show the nodes' versions, and whether the version of this program may replace them now
    #[command(after_help = "\
Run it with the program that you want to install, before you upgrade each node. It changes nothing.
It waits up to --timeout for a node that has just started.
Exit status: 0 continue, or nothing is left to do; 1 not now, or not with this version.
Example: ./packmaster-new ctl upgrade check")]
    Check,
}

/// The JSON output of `ctl upgrade check`.
#[derive(Debug, Serialize)]
struct UpgradeCheckReport {
    /// The version of this program.
    #[serde(rename = "program")]
    target_version: String,
    /// Whether the first node of `order` may be restarted with this program now.
    may_proceed: bool,
    obstacles: Vec<String>,
    /// The nodes that run another version, in the best order.
    #[serde(rename = "order")]
    nodes_to_upgrade: Vec<String>,
    nodes: Vec<NodeVersionRow>,
    proxies: Vec<ProxyVersion>,
}

#[derive(Debug, Serialize)]
struct NodeVersionRow {
    name: String,
    role: String,
    /// `None` if the node has not been heard from.
    version: Option<String>,
}

pub(in crate::ctl) fn run(client: &Client, Verb::Check: &Verb) -> Result<CtlOutput, Failure> {
    let (status, _) = fetch_settled_status(client, client.timeout(), is_settling)?;
    let check = check_upgrade(&status, &status.proxy_versions, PROGRAM_VERSION);
    let json = serde_json::to_value(&check).expect("texts are always representable");
    Ok(CtlOutput { text: render(&check, &status), json, exit_code: u8::from(!check.may_proceed) })
}

/// The check often asks a just restarted node that has not heard the others or caught up.
fn is_settling(status: &Status) -> bool {
    status.verdict == Verdict::Unavailable
        || status
            .nodes
            .iter()
            .any(|node| node.answering && (!node.in_step || status.is_unready_for_lag(&node.name)))
}

fn check_upgrade(status: &Status, proxies: &[ProxyVersion], program: &str) -> UpgradeCheckReport {
    let mut others: Vec<&NodeStatus> =
        status.nodes.iter().filter(|node| node.version != program).collect();
    // Nodes without a vote first, since a fault of the new version does least harm there. The master last, so that it
    // moves once.
    others.sort_by_key(|node| (node.is(NodeRole::Master), node.raft_voter));
    let mut obstacles: Vec<String> =
        others.iter().filter_map(|node| incompatibility_reason(node, program)).collect();
    if status.command_level > COMMAND_LEVEL {
        obstacles.push(format!(
            "The cluster has used commands of level {}, and {program} knows only level {COMMAND_LEVEL}. To go back to \
             {program}, create a new cluster from `packmaster ctl backup`.",
            status.command_level
        ));
    }
    for ProxyVersion { name, version } in proxies {
        if let Some(version) = version.as_ref().filter(|version| skips_a_release(version, program))
        {
            obstacles.push(format!(
                "The proxy {name} runs {version}, which is more than one release away from {program}. Upgrade it \
                 first: install the release of the oldest node on its host, and run `packmaster proxy reload` there."
            ));
        }
    }
    // This applies after the last node too: the upgrade is over only when that node works.
    obstacles.extend(health_obstacle(status));
    if !others.is_empty() && status.pack.is_some() {
        obstacles.push(PACK_IN_PROGRESS_MESSAGE.to_owned());
    }
    let node = |node: &NodeStatus| NodeVersionRow {
        name: node.name.clone(),
        role: node.role.clone(),
        version: Some(printable(&node.version)).filter(|version| !version.is_empty()),
    };
    UpgradeCheckReport {
        target_version: program.to_owned(),
        may_proceed: obstacles.is_empty(),
        obstacles,
        nodes_to_upgrade: others.iter().map(|node| node.name.clone()).collect(),
        nodes: status.nodes.iter().map(node).collect(),
        proxies: proxies.to_vec(),
    }
}

/// Why the program cannot run beside this node, or in its place.
fn incompatibility_reason(node: &NodeStatus, program: &str) -> Option<String> {
    let name = &node.name;
    let version = printable(&node.version);
    // A node that has reported nothing is named by `health_obstacle`.
    let formats = node.formats?;
    let theirs =
        ProtocolVersionRange { oldest: formats.protocol_oldest, newest: formats.protocol_newest };
    if formats.directory > DIRECTORY_FORMAT {
        return Some(format!(
            "The data directory of {name} has format {}, which {program} cannot read. To go back to {program}, create \
             a new cluster from `packmaster ctl backup`.",
            formats.directory
        ));
    }
    let why = match PROTOCOLS.shared_with(theirs) {
        None => format!("with {theirs}, and {program} uses {PROTOCOLS}"),
        Some(_) if skips_a_release(&version, program) => {
            format!("which is more than one release away from {program}")
        }
        Some(_) => return None,
    };
    Some(format!(
        "{name} runs {version}, {why}. Install each release in between on all nodes first."
    ))
}

fn health_obstacle(status: &Status) -> Option<String> {
    if status.verdict != Verdict::Healthy {
        return Some(format!("{} Wait, or see `packmaster status`.", status.summary));
    }
    // A learner does not count for the verdict.
    let name = &status.nodes.iter().find(|node| !node.answering)?.name;
    Some(format!("{name} does not answer, so its version is unknown. See `packmaster status`."))
}

fn render(check: &UpgradeCheckReport, status: &Status) -> String {
    let program = &check.target_version;
    let mut text = match &check.nodes_to_upgrade[..] {
        [] if check.may_proceed => format!("All nodes run {program}.\n"),
        [] => format!("All nodes last reported {program}, but the cluster needs attention.\n"),
        _ if !check.may_proceed => format!("Do not install {program} now.\n"),
        _ => format!("{program} may be installed now, on one node at a time.\n"),
    };
    for obstacle in &check.obstacles {
        text += &format!("- {obstacle}\n");
    }
    let width = check.nodes.iter().map(|node| node.name.len()).max().unwrap_or(0);
    for NodeVersionRow { name, role, version } in &check.nodes {
        text += &format!("\n{name:width$}  {role:8} {}", version.as_deref().unwrap_or("unknown"));
    }
    for ProxyVersion { name, version } in &check.proxies {
        text += &format!(
            "\n{:width$}  proxy    {}  {name}",
            "",
            version.as_deref().unwrap_or("unknown")
        );
    }
    for _ in 0..status.proxies.silent {
        text += &format!("\n{:width$}  proxy    unknown, since no node hears it", "");
    }
    if check.may_proceed
        && let Some(first) = check.nodes_to_upgrade.first()
    {
        text += &format!(
            "\n\nOrder: {}. Install {program} on the host of {first}, restart that node, and run this check again.",
            check.nodes_to_upgrade.join(", ")
        );
        if status.survives_failures == 0 {
            text += "\nThis cluster survives no failure, so commits wait while a voter restarts.";
        }
        if status.nodes.iter().any(|node| Release::of(&node.version) > Release::of(program)) {
            text += "\nThat goes BACK to an older release. To upgrade, run this check with the newer program.";
        }
    } else if check.may_proceed
        && check.proxies.iter().any(|proxy| proxy.version.as_ref() != Some(program))
    {
        text += &format!(
            "\n\nInstall {program} on the host of each proxy that has another version, and run \
             `packmaster proxy reload` there."
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use packmaster_core::admin::model::SupportedVersions;
    use packmaster_core::admin::status::status;
    use packmaster_core::admin::view::ClusterView;
    use packmaster_proto::admin::AdminReply;
    use packmaster_proto::control::Member;

    use super::*;
    use crate::client::fake_node::FakeNode;

    const FIRST_FORMATS: SupportedVersions =
        SupportedVersions { protocol_oldest: 1, protocol_newest: 1, directory: 1 };

    /// A healthy cluster with the master n1, the slave n2 and the learner n3.
    fn running(versions: [&str; 3]) -> Status {
        let mut view = ClusterView::default();
        let member = |id| Member { id, name: format!("n{id}"), ..Member::default() };
        view.sketch().members = (1..=3).map(member).collect();
        let mut status = Status { verdict: Verdict::Healthy, ..status(&view) };
        let roles = ["master", "slave", "learner"];
        for ((node, version), role) in status.nodes.iter_mut().zip(versions).zip(roles) {
            (node.version, node.role) = (version.into(), role.into());
            node.formats = Some(FIRST_FORMATS);
            (node.answering, node.in_step, node.raft_voter) = (true, true, role != "learner");
        }
        status
    }

    #[test]
    fn learners_come_first_and_the_master_last() {
        let all = check_upgrade(&running(["0.2.0"; 3]), &[], "0.3.0");
        assert!(all.may_proceed && all.nodes_to_upgrade == ["n3", "n2", "n1"], "{all:?}");
        let back = check_upgrade(&running(["0.3.1", "0.2.0", "0.2.0"]), &[], "0.2.0");
        assert!(back.may_proceed && back.nodes_to_upgrade == ["n1"], "{back:?}");
        let none = check_upgrade(&running(["0.2.0"; 3]), &[], "0.2.0");
        assert!(none.may_proceed && none.nodes_to_upgrade.is_empty(), "{none:?}");
        let proxy = ProxyVersion { name: "web".into(), version: Some("0.2.0".into()) };
        let left_behind = check_upgrade(&running(["0.3.0"; 3]), &[proxy], "0.4.0");
        assert!(left_behind.obstacles[0].contains("proxy web runs 0.2.0"), "{left_behind:?}");
        let crashed = Status { verdict: Verdict::Degraded, ..running(["0.2.0"; 3]) };
        assert!(
            !check_upgrade(&crashed, &[], "0.2.0").may_proceed,
            "the last node has not come back"
        );
    }

    #[test]
    fn the_text_names_a_step_back_and_the_proxies_that_remain() {
        let text = |versions, proxy_version: &str, program| {
            let proxy = ProxyVersion { name: "web".into(), version: Some(proxy_version.into()) };
            let status = running(versions);
            render(&check_upgrade(&status, &[proxy], program), &status)
        };
        let half_done = ["0.9.0", "0.10.0", "0.9.0"];
        assert!(text(half_done, "0.9.0", "0.9.0").contains("goes BACK"));
        assert!(!text(half_done, "0.9.0", "0.10.0").contains("goes BACK"));
        assert!(text(["0.10.0"; 3], "0.9.0", "0.10.0").contains("proxy reload"));
        assert!(!text(["0.10.0"; 3], "0.10.0", "0.10.0").contains("proxy reload"));
    }

    #[test]
    fn a_silent_proxy_has_a_row() {
        let mut status = running(["0.10.0"; 3]);
        status.proxies.silent = 2;
        let text = render(&check_upgrade(&status, &[], "0.10.0"), &status);
        assert_eq!(text.matches("proxy    unknown").count(), 2, "{text}");
    }

    #[test]
    fn the_check_waits_for_a_node_that_has_just_started() {
        let asked = AtomicUsize::new(0);
        let node = FakeNode::start(move |request| {
            let mut status = running([PROGRAM_VERSION; 3]);
            match asked.fetch_add(1, Ordering::Relaxed) {
                0 => status.verdict = Verdict::Unavailable,
                1 => (status.verdict, status.nodes[1].in_step) = (Verdict::Degraded, false),
                _ => {}
            }
            let json = serde_json::to_vec(&status).unwrap().into();
            Some(AdminReply { json, ..FakeNode::success_reply(request.id, "") })
        });
        let client = Client::new(vec![node.address.clone()], crate::TEST_WAIT_LIMIT);
        let answer = run(&client, &Verb::Check).unwrap();
        assert_eq!(answer.exit_code, 0, "{}", answer.text);
    }

    #[test]
    fn each_obstacle_is_named() {
        type Change = fn(&mut Status);
        const NEWER: SupportedVersions =
            SupportedVersions { protocol_oldest: 8, protocol_newest: 9, directory: 1 };
        let cases: [(Change, &str); 6] = [
            (|it| it.nodes[1].version = "0.4.0".into(), "n2 runs 0.4.0, which is more than one"),
            (
                |it| it.nodes[1].formats = Some(NEWER),
                "n2 runs 0.3.0, with protocol versions 8 to 9",
            ),
            (
                |it| {
                    it.nodes[0].formats = Some(SupportedVersions { directory: 9, ..FIRST_FORMATS })
                },
                "format 9",
            ),
            (|it| it.command_level = 9, "commands of level 9"),
            (|it| it.verdict = Verdict::Degraded, "Wait, or see"),
            (|it| it.nodes[2].answering = false, "n3 does not answer"),
        ];
        for (change, wanted) in cases {
            let mut status = running(["0.3.0"; 3]);
            change(&mut status);
            let check = check_upgrade(&status, &[], "0.2.0");
            assert!(!check.may_proceed && check.obstacles.len() == 1, "{check:?}");
            let text = render(&check, &status);
            assert!(text.starts_with("Do not install") && text.contains(wanted), "{text}");
        }
    }
}
