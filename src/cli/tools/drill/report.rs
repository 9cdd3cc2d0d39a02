//! The report of a drill, for people who have not run it. Its JSON has the fields of these types.

use comfy_table::CellAlignment;
use packmaster_core::admin::render::plain_table;
use packmaster_core::admin::render::wrap::paragraph;
use serde::Serialize;

use super::check::ClientStatistics;
use super::site::NODE_SILENCE_TIMEOUT_MS;

const WIDTH: usize = 100;
const COLUMN_HEADINGS: [&str; 7] =
    ["STEP", "TOOK", "LONGEST PAUSE", "ACKNOWLEDGED", "FOUND", "LOST", "CLIENT ERRORS"];

#[derive(Debug, Serialize)]
pub struct Report {
    pub verdict: DrillVerdict,
    pub summary: String,
    /// The version of this program.
    #[serde(rename = "version")]
    pub packmaster_version: &'static str,
    pub durus_version: String,
    #[serde(rename = "short")]
    pub is_short_drill: bool,
    /// The start time, in RFC 3339 format.
    #[serde(rename = "began")]
    pub started_at: String,
    pub seconds: f64,
    #[serde(rename = "total")]
    pub client_totals: ClientStatistics,
    /// The steps that were started. Only the last one can have an `error`.
    pub steps: Vec<StepReport>,
    #[serde(rename = "not_run")]
    pub steps_not_run: Vec<&'static str>,
    /// The directory with logs, data and the records of the clients, if it was kept.
    #[serde(rename = "directory")]
    pub kept_directory: Option<String>,
    /// The place in S3 with the drill's archives, which the drill does not remove.
    #[serde(rename = "archive")]
    pub archive_s3_prefix: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DrillVerdict {
    Passed,
    Failed,
    Interrupted,
}

#[derive(Debug, Serialize)]
pub struct StepReport {
    pub name: &'static str,
    pub what_happened: Option<String>,
    pub error: Option<String>,
    pub seconds: f64,
    /// The step discards the newest commits on purpose.
    pub may_lose_commits: bool,
    #[serde(flatten)]
    pub tally: ClientStatistics,
    pub commands: Vec<String>,
}

impl StepReport {
    fn lost_commit_count(&self) -> u64 {
        self.tally.acked_commit_count - self.tally.acked_found_count
    }

    /// The result of the step, as shown at the end of its progress line.
    pub fn progress_line_result(&self) -> String {
        let ClientStatistics { acked_commit_count: acknowledged, acked_found_count: found, .. } =
            self.tally;
        let commits = match (&self.error, self.lost_commit_count()) {
            (Some(_), _) => return "not completed".to_owned(),
            (None, 0) => format!("all {acknowledged} acknowledged commits found"),
            (None, missing) => format!("{found} commits found, {missing} discarded as expected"),
        };
        format!("ok {:5.1} s   {commits}", self.seconds)
    }
}

/// The verdict in a few sentences.
pub fn summarize_verdict(
    verdict: DrillVerdict,
    steps: &[StepReport],
    total: &ClientStatistics,
) -> String {
    let number = steps.len();
    let last = steps.last().expect("the first step is always begun");
    let name = last.name;
    let error = last.error.as_deref().unwrap_or_default();
    match verdict {
        DrillVerdict::Failed => {
            format!("FAILED in step {number}, {name}: {}", error.lines().next().unwrap_or(error))
        }
        DrillVerdict::Interrupted => format!(
            "INTERRUPTED in step {number}, {name}. Nothing had failed until then, but the drill is not complete."
        ),
        DrillVerdict::Passed => {
            let (disasters, others): (Vec<_>, Vec<_>) =
                steps.iter().partition(|step| step.may_lose_commits);
            let kept: u64 = others.iter().map(|step| step.tally.acked_found_count).sum();
            let pause =
                others.iter().map(|step| step.tally.longest_pause_seconds).fold(0.0, f64::max);
            let loss =
                |step: &&StepReport| format!("{} in \"{}\"", step.lost_commit_count(), step.name);
            format!(
                "PASSED. All {number} steps worked.\n\
                 In {} steps of maintenance and failures, none of {kept} acknowledged commits (saved changes) was \
                 lost, and no client waited longer than {pause:.2} s.\n\
                 In {} steps the data went back to an earlier state, after a disaster or on purpose. As expected, they \
                 lost the newest commits ({}), and no others.\n\
                 No commit was stored twice, and none of {} reads was outdated or inconsistent.",
                others.len(),
                disasters.len(),
                disasters.iter().map(loss).collect::<Vec<_>>().join(", "),
                total.read_count,
            )
        }
    }
}

impl Report {
    pub fn render_without_commands(&self) -> String {
        let mut text: String = self.summary.lines().map(|line| paragraph(line, WIDTH)).collect();
        text += &format!("\n{}\n\n", self.render_step_table());
        text += &paragraph(
            "LONGEST PAUSE is the longest time that any client had to wait from one commit to its next. ACKNOWLEDGED \
             commits are those that a client was told are stored; FOUND are those that every node had after the step. \
             CLIENT ERRORS are broken connections, after which the client connected to another node; `packmaster \
             proxy` hides these from applications, except in the steps that create a new cluster.",
            WIDTH,
        );
        text += "\nWhat happened\n\n";
        for (index, step) in self.steps.iter().enumerate() {
            text += &format!("{:2}. {}\n", index + 1, step.name);
            let error = step.error.iter().map(|error| format!("Not completed: {error}"));
            for line in step.what_happened.iter().cloned().chain(error).flat_map(wrap_for_indent) {
                text += &format!("    {line}\n");
            }
        }
        if !self.steps_not_run.is_empty() {
            let not_run = format!("Not run: {}.", self.steps_not_run.join(", "));
            text += &format!("\n{}", paragraph(&not_run, WIDTH));
        }
        text += &format!("\n{}", paragraph(&self.describe_test_conditions(), WIDTH));
        if let Some(directory) = &self.kept_directory {
            text += &format!("\nThe logs and data of the nodes are kept in {directory}\n");
        }
        if let Some(archive) = &self.archive_s3_prefix {
            text += &format!("\nThe drill's archives can be removed. They are below {archive}/\n");
        }
        text
    }

    pub fn render_command_list(&self) -> String {
        let mut text =
            "The commands (db1, db2, ... are directories that stand for hosts)\n".to_owned();
        let numbered = self.steps.iter().enumerate();
        for (index, step) in numbered.filter(|(_, step)| !step.commands.is_empty()) {
            text += &format!("\n{:2}. {}\n", index + 1, step.name);
            text.extend(step.commands.iter().map(|line| format!("    {line}\n")));
        }
        text
    }

    fn render_step_table(&self) -> String {
        let mut table = plain_table();
        table.set_header(COLUMN_HEADINGS);
        for (index, step) in self.steps.iter().enumerate() {
            let tally = &step.tally;
            let mut row =
                vec![format!("{:2}. {}", index + 1, step.name), format!("{:.1} s", step.seconds)];
            match step.error {
                Some(_) => row.push("not completed".to_owned()),
                None => row.extend([
                    format!("{:.2} s", tally.longest_pause_seconds),
                    tally.acked_commit_count.to_string(),
                    tally.acked_found_count.to_string(),
                    step.lost_commit_count().to_string(),
                    tally.disconnects_by_error.values().sum::<u64>().to_string(),
                ]),
            }
            table.add_row(row);
        }
        for column in table.column_iter_mut().skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table.trim_fmt()
    }

    fn describe_test_conditions(&self) -> String {
        let ClientStatistics {
            conflicts, unanswered_commits: unanswered, unanswered_found, ..
        } = self.client_totals;
        format!(
            "This was the {} drill of packmaster {}, with unchanged clients of Durus {}. It began at {} and took {:.0} \
             s. Besides the acknowledged commits, {conflicts} were refused because another client was faster, and \
             {unanswered} got no answer because their connection broke; {unanswered_found} of those are stored. All \
             nodes ran on one machine, and a program ran the commands: the times do not include a network, or a person \
             who must notice a failure and decide. To tolerate a busy machine, `timing.silence_ms` was raised to \
             {NODE_SILENCE_TIMEOUT_MS}, which lengthens the pause of the rescue.",
            if self.is_short_drill { "short" } else { "long" },
            self.packmaster_version,
            self.durus_version,
            self.started_at,
            self.seconds,
        )
    }
}

/// Wraps a text into lines that leave room for an indent.
fn wrap_for_indent(text: String) -> Vec<String> {
    let filled: String = text.lines().map(|line| paragraph(line, WIDTH - 4)).collect();
    filled.lines().map(str::to_owned).collect()
}
