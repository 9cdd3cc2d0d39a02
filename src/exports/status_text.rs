//! The released functions that show a status. They get its advice only as lines.

use packmaster_core::admin::model::Status;
use packmaster_core::admin::model::sentences::report_of_older_node;
use packmaster_core::admin::render;
use packmaster_core::admin::render::{glance, wrap};
use packmaster_core::next_step::run;

/// The verdict, whether the data is safe, and what to run.
pub fn headline(status: &Status, width: usize) -> String {
    glance::headline(&report_of_older_node(status), width)
}

/// The output of `ctl status --all`.
pub fn status(status: &Status) -> String {
    render::render_full_status(&report_of_older_node(status))
}

/// The output of `ctl status`.
pub fn short_status(status: &Status) -> String {
    render::short_status(&report_of_older_node(status))
}

/// What follows the table of nodes.
pub fn details(status: &Status, width: usize) -> String {
    render::render_details(&report_of_older_node(status), width)
}

/// Labels and wraps an entry of `next`.
pub fn advice(line: &str, width: usize) -> String {
    let (command, why) = wrap::split_advice(line);
    wrap::wrap_step(&run(command, why), width)
}
