//! The output of `ctl status` and `ctl member list`, and the progress of a pack.

use comfy_table::presets::NOTHING;
use comfy_table::{Attribute, Cell, Color, ColumnConstraint, Table};

use super::{OUTPUT_COLUMNS, bytes, plain_table, shorten};
use crate::admin::model::words::NodeRole;
use crate::admin::model::{
    Certainty, DataSafety, NodePackProgress, NodeStatus, PackStatus, Status, Verdict,
};
use crate::admin::problems::Problem;
use crate::admin::render::shell::printable;
use crate::admin::render::{glance, wrap};
use crate::admin::status::backups::age;
use crate::replication::quorum::Durability;

/// Longest phase in the table of a pack, in characters, since failures have long reasons.
const PHASE_CHARS_MAX: usize = 60;

/// The output of `ctl status --all`: several lines that end in a newline. Colours only on a terminal.
pub fn render_full_status(status: &Status) -> String {
    let table = node_table(status).trim_fmt();
    format!("{}{table}\n\n{}", headline_and_summary(status), render_details(status, OUTPUT_COLUMNS))
}

/// The output of `ctl status`. Of a healthy cluster it shows only what is unusual, and one line of facts.
pub fn short_status(status: &Status) -> String {
    let master = match status.master_node() {
        Some(master) if status.verdict == Verdict::Healthy => master,
        _ => return self::render_full_status(status),
    };
    let Status { cluster, epoch, .. } = status;
    let facts = format!(
        "cluster {cluster} · epoch {epoch} · generation {} · {}, about {} % garbage{}\n",
        master.generation,
        bytes(master.disk.file_bytes),
        master.disk.garbage_percent(),
        if status.backups.is_empty() { " · no backup" } else { "" }
    );
    let mut table = node_table(status);
    table.load_style(NOTHING);
    let below = text_below_node_table(status, Some(facts), OUTPUT_COLUMNS);
    format!("{}{}\n{below}", headline_and_summary(status), table.trim_fmt())
}

/// The headline, the summary and the problems. If all is well, the summary is short enough to be the headline.
fn headline_and_summary(status: &Status) -> String {
    if status.verdict == Verdict::Healthy && !status.needs_attention() {
        return summary(status, OUTPUT_COLUMNS);
    }
    let headline = glance::headline(status, OUTPUT_COLUMNS);
    let summary = wrap::paragraph(&status.explanation, OUTPUT_COLUMNS);
    format!("{headline}\n{summary}{}\n", problem_lines(status, OUTPUT_COLUMNS))
}

/// The summary, followed by a line for each problem.
pub fn summary(status: &Status, width: usize) -> String {
    wrap::paragraph(status.summary_without_problems(), width) + &problem_lines(status, width)
}

fn problem_lines(status: &Status, width: usize) -> String {
    let line = |problem: &Problem| {
        let line = format!("{:7} {}: {}", problem.severity.as_str(), problem.code, problem.text);
        wrap::labelled(&printable(&line), width)
    };
    status.problems.iter().map(line).collect()
}

/// What follows the table of nodes, the suggested commands first.
pub fn render_details(status: &Status, width: usize) -> String {
    text_below_node_table(status, None, width)
}

/// The text below the table of nodes. If `short_facts` is given, it replaces the routine details.
fn text_below_node_table(status: &Status, short_facts: Option<String>, width: usize) -> String {
    let is_full = short_facts.is_none();
    let mut out = status.maintenance.status_lines(status.paused, status.master.as_deref());
    out.extend(status.restoring.iter().map(|what| format!("restore of {what}, by this pack:\n")));
    if let Some(pack) = &status.pack {
        out += &pack_line(pack);
        out += &format!("{}\n", pack_progress_table(pack).set_width(width as u16).trim_fmt());
    } else if let Some(who) = &status.pack_again {
        out.push_str(&format!(
            "pack    interrupted by an election; starts again automatically (asked for by: {who})\n"
        ));
    }
    if let Some(why) = &status.pack_waits {
        let label = if status.pack.is_some() || status.pack_again.is_some() {
            "        it"
        } else {
            "pack    is due, and"
        };
        out += &format!("{label} waits: {}\n", printable(why));
    }
    if is_full || status.if_master_died.winner.is_none() {
        out += &failover_forecast_lines(status);
    }
    out += &status.durability_now.risk_lines(&status.durability);
    if is_full {
        out += &status.durability_now.loss_lines();
    }
    out += &short_facts.unwrap_or_else(|| cluster_fact_lines(status));
    if is_full || !status.backups.is_empty() {
        for (label, text) in status.backups.rows() {
            out += &format!("{label:8}{}\n", printable(&text));
        }
    }
    out += &mixed_versions_line(status);
    out += &status.proxies.status_lines(&status.proxy_versions, is_full);
    out += &kept_generations_line(status);
    if is_full {
        out += &verification_lines(status);
    }
    let next: String = status.steps.iter().map(|step| wrap::wrap_step(step, width)).collect();
    next + &wrap::labelled(&out, width)
}

/// The status in one line without a newline, for output that is refreshed in place.
pub fn one_line_status(status: &Status) -> String {
    let master =
        status.master.as_deref().unwrap_or(if status.knows_members() { "none" } else { "unknown" });
    let generation = status.generation_number();
    let seq = status.nodes.iter().map(|node| node.committed_seq).max().unwrap_or(0);
    let verdict = status.verdict.as_str();
    let epoch = status.epoch;
    let mut line = format!(
        "{verdict} · master {master} · epoch {epoch} · generation {generation} · seq {seq}"
    );
    for node in &status.nodes {
        let sign = match (node.answering, node.in_step) {
            (false, _) => "down".to_owned(),
            (true, true) => "ok".to_owned(),
            (true, false) if node.lag.transactions == 0 => "not in sync".to_owned(),
            (true, false) => format!("{} tx behind", node.lag.transactions),
        };
        line += &format!(" · {} {sign}", node.name);
    }
    if status.paused {
        line.push_str(" · PAUSED");
    }
    if !status.has_durability(Durability::Majority) {
        line += &format!(" · durability {}", status.durability);
        let now = &status.durability_now;
        if !now.waits_for.is_empty() {
            line += &format!(", commits wait for {}", now.awaited());
        } else if status.has_durability(Durability::Local) {
            line += &format!(", {} transactions only on the master", now.only_on_master);
        }
    }
    if let Some(pack) = &status.pack {
        line += &format!(" · packing ({})", pack.phase);
    }
    line
}

fn cluster_fact_lines(status @ Status { grounds, .. }: &Status) -> String {
    let nobody = if grounds.exclusion.is_some() { "unknown" } else { "NONE" };
    let master = status.master.as_deref().unwrap_or(nobody);
    let leader = status.raft_leader.as_deref().unwrap_or(nobody);
    let generation = match &status.generation {
        Some(generation) => {
            let hash = generation.base_hash.get(..8).unwrap_or("-");
            format!("{} ({hash}, cut at {})", generation.number, generation.cut_seq)
        }
        None if grounds.exclusion.is_some() => "unknown".to_owned(),
        None => "none yet".to_owned(),
    };
    let master_with_file = status.master_node().filter(|node| node.disk.file_bytes != 0);
    let garbage = master_with_file.map_or(String::new(), |node| {
        format!(" · garbage about {} %", node.disk.garbage_percent())
    });
    let Status { cluster, epoch, durability, answered_by, .. } = status;
    let mut out = format!(
        "cluster {cluster}, as {answered_by} sees it · master {master} · epoch {epoch} · raft leader {leader}\n\
         data    generation {generation}{garbage}\n        durability {durability}\n"
    );
    let mut label = "hosts";
    for node in status.nodes.iter().filter(|node| !node.is(NodeRole::Witness)) {
        out += &format!("{label:8}{} {}", node.name, node.addresses.for_people());
        label = "";
        if node.seen_ms_ago.is_some() {
            let disk = node.disk;
            out += &format!(" · file {} · free {}", bytes(disk.file_bytes), bytes(disk.free_bytes));
        }
        out.push('\n');
    }
    out
}

/// A line if the nodes run different versions, as during an upgrade.
fn mixed_versions_line(status: &Status) -> String {
    let known = || status.nodes.iter().filter(|node| !node.version.is_empty());
    if known().all(|node| known().all(|other| other.version == node.version)) {
        return String::new();
    }
    let each = known().map(|node| format!("{} {}", node.name, printable(&node.version)));
    format!("mixed   versions: {}\n", each.collect::<Vec<_>>().join(", "))
}

fn node_table(status: &Status) -> Table {
    let mut table = plain_table();
    table.set_width(OUTPUT_COLUMNS as u16).set_header(glance::COLUMNS);
    for node in &status.nodes {
        let [name, figures @ .., state] = glance::row(node, 0).map(Cell::new);
        let cells = [name.add_attribute(Attribute::Bold)].into_iter().chain(figures);
        table.add_row(cells.chain([state.fg(node_state_colour(node))]));
    }
    super::keep_names_whole(&mut table);
    // Only the columns with text may wrap, not those with figures.
    for figures in table.column_iter_mut().skip(2).take(5) {
        figures.set_constraint(ColumnConstraint::ContentWidth);
    }
    // Very long names take the place of the last figures.
    for index in (3..7).rev() {
        if table.lines().all(|line| line.matches('─').count() <= OUTPUT_COLUMNS) {
            break;
        }
        table
            .column_mut(index)
            .expect("a column of figures")
            .set_constraint(ColumnConstraint::Hidden);
    }
    table
}

/// The output of `ctl member list`.
pub fn members(status: &Status) -> Table {
    let mut table = plain_table();
    table.set_header(["node", "id", "disk", "role", "priority", "peer", "durus", "state"]);
    for node in &status.nodes {
        let NodeStatus { name, role, addresses, .. } = node;
        let state = node.state_in_words();
        let disk = node.disk_id.as_deref().and_then(|id| id.get(..8)).unwrap_or("-");
        let priority = if node.may_be_master { node.priority.to_string() } else { "never".into() };
        let id = node.id.to_string();
        let cells =
            [name.as_str(), &id, disk, role, &priority, &addresses.peer, &addresses.durus, state];
        table.add_row(cells.map(printable));
    }
    super::keep_names_whole(&mut table);
    table
}

fn node_state_colour(node: &NodeStatus) -> Color {
    match node {
        NodeStatus { in_step: true, .. } => Color::Green,
        NodeStatus { answering: true, quarantined: None, failing: None, .. } => Color::Yellow,
        _ => Color::Red,
    }
}

fn kept_generations_line(status: &Status) -> String {
    let Some(held) = &status.held_back else { return String::new() };
    format!(
        "kept    older generations for {}, which may need them: {} files, {}\n",
        held.by.join(" and "),
        held.generations,
        bytes(held.bytes)
    )
}

/// The pack as a whole, as one line that ends in a newline.
pub fn pack_line(pack: &PackStatus) -> String {
    let dead = pack.dead_objects.map_or(String::new(), |dead| format!(", {dead} objects dropped"));
    let PackStatus { generation, phase, asked_by, .. } = pack;
    format!("pack    to generation {generation}, {phase}{dead} (asked for by: {asked_by})\n")
}

/// Up to where each file was verified, and what was repaired.
fn verification_lines(status: &Status) -> String {
    let mut checked = Vec::new();
    let mut repaired = Vec::new();
    for node in status.nodes.iter().filter(|node| node.answering && !node.is(NodeRole::Witness)) {
        if let Some(verified) = &node.verified {
            let ago = age(verified.seconds_ago);
            let mut text = format!("{} to seq {}, {ago} ago", node.name, verified.seq);
            let running = node.scrub.as_ref().filter(|scrub| scrub.running);
            text.extend(running.map(|scrub| format!(", running again: {:.0} %", scrub.percent)));
            checked.push(text);
        }
        let files = count_with_noun(node.files.restored, "file recreated", "files recreated");
        let blocks = node.rot.repaired_blocks;
        let blocks = count_with_noun(blocks, "damaged block repaired", "damaged blocks repaired");
        let both: Vec<String> = [files, blocks].into_iter().flatten().collect();
        repaired.extend((!both.is_empty()).then(|| format!("{}: {}", node.name, both.join(", "))));
    }
    let rows = [("checked", checked), ("repaired", repaired)];
    let rows = rows.iter().filter(|(_, texts)| !texts.is_empty());
    rows.map(|(label, texts)| format!("{label} {}\n", texts.join(" · "))).collect()
}

/// The count with its noun in singular or plural; `None` if the count is 0.
fn count_with_noun(count: u64, one: &str, many: &str) -> Option<String> {
    match count {
        0 => None,
        1 => Some(format!("1 {one}")),
        _ => Some(format!("{count} {many}")),
    }
}

/// A row for each node with phase, progress, rate and remaining time.
pub fn pack_progress_table(pack: &PackStatus) -> Table {
    let mut table = plain_table();
    table.set_header(["        node", "phase", "done", "of", "share", "rate", "left"]);
    for node in &pack.nodes {
        let at_work = node.total_bytes.is_some();
        let when = |text: String| if at_work { text } else { "-".to_owned() };
        table.add_row([
            format!("        {}", node.name),
            shorten(&node.phase, PHASE_CHARS_MAX),
            when(bytes(node.done_bytes)),
            node.total_bytes.map_or("-".to_owned(), bytes),
            when(format!("{:.0}%", node.percent)),
            when(format_byte_rate(node.bytes_per_s)),
            node.seconds_left.map_or("-".to_owned(), age),
        ]);
    }
    super::keep_names_whole(&mut table);
    table
}

/// The progress of all nodes in one line, for logs.
pub fn pack_nodes_line(pack: &PackStatus) -> String {
    let node = |node: &NodePackProgress| {
        let NodePackProgress { name, phase, percent, .. } = node;
        let rate = format_byte_rate(node.bytes_per_s);
        match (node.total_bytes, node.seconds_left.map(age)) {
            (Some(_), Some(left)) => format!("{name} {phase} {percent:.0}% at {rate}, {left} left"),
            (Some(_), None) => format!("{name} {phase} {percent:.0}%"),
            _ => format!("{name} {phase}"),
        }
    };
    pack.nodes.iter().map(node).collect::<Vec<_>>().join(", ")
}

fn format_byte_rate(bytes_per_s: u64) -> String {
    format!("{}/s", bytes(bytes_per_s))
}

fn failover_forecast_lines(status @ Status { claims, grounds, .. }: &Status) -> String {
    let fate = &status.if_master_died;
    let Some(master) = &status.master else { return String::new() };
    if status.nodes.len() == 1 || grounds.exclusion.is_some() {
        return String::new();
    }
    let mut line = match (claims.has_successor, &fate.winner) {
        (Certainty::Proved, Some(winner)) => format!("if {master} died, {winner} would take over"),
        (Certainty::Disproved, _) => format!("if {master} died, NO node could take over"),
        _ => format!("if {master} died, NO node is known to take over"),
    };
    match fate.transactions_at_risk {
        0 if status.nodes.iter().all(|node| !node.is(NodeRole::Slave)) => {
            line.push_str(", and commits would be LOST with its disk")
        }
        0 if grounds.data == DataSafety::OnMajority => {
            line.push_str(", and no acknowledged commit would be lost")
        }
        0 => {}
        n => line.push_str(&format!(", and {n} ACKNOWLEDGED COMMITS would be LOST")),
    }
    for other in &fate.others {
        line += &format!("\n        {}: {}", other.name, other.why);
    }
    if status.paused {
        line.push_str(
            "\n        automatic elections are paused: a node takes over only if you promote it",
        );
    }
    format!("safety  {line}\n")
}

/// The exit status and the line of `ctl status --check`.
pub fn exit_code_and_line(status: &Status) -> (u8, String) {
    if !status.needs_attention() {
        return (check_code(status.verdict), status.summary.clone());
    }
    let texts = Vec::from_iter(status.urgent_problems().map(|problem| problem.text.as_str()));
    (check_code(Verdict::Degraded), format!("Needs attention: {}", texts.join(" ")))
}

/// The exit status that monitoring plugins expect for a verdict: 0, 1 or 2.
pub fn check_code(verdict: Verdict) -> u8 {
    match verdict {
        Verdict::Healthy => 0,
        Verdict::Degraded => 1,
        Verdict::Unavailable => 2,
    }
}
