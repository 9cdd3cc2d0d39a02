//! Proxies that cannot serve their clients.

use super::{Facts, Finding};

pub(super) fn of_other_cluster(facts: &Facts<'_>) -> Vec<Finding> {
    let finding = |name: &String| {
        let text = format!("{name} belongs to another cluster, so this proxy serves no client.");
        let advice = format!(
            "packmaster proxy status  # on the host of {name}: correct the proxy's list of nodes, or restart it to use \
             this cluster"
        );
        Finding::new(text, advice).about(name)
    };
    facts.status.proxies.of_other_cluster.iter().map(finding).collect()
}
