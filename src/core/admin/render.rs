//! Tables for people: the most important first, and nothing that an administrator does not need in an emergency.

use comfy_table::presets::NOTHING;
use comfy_table::{ColumnConstraint, ContentArrangement, LineStyle, Table, Width};

use super::listings::generations::GenerationListing;
pub use crate::types::bytes_text as bytes;

pub mod glance;
mod history;
pub mod secrets;
pub mod shell;
mod status;
pub mod wrap;

pub use history::{explain_decision, history};
pub use status::{
    check_code, exit_code_and_line, members, one_line_status, pack_line, pack_nodes_line,
    pack_progress_table, render_details, render_full_status, short_status, summary,
};

/// The width of `ctl status`.
const OUTPUT_COLUMNS: usize = 80;

/// A table without borders except one line under the header, to fit more rows on a screen.
pub fn plain_table() -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING.header_separator(LineStyle::none().fill('─').junction('─')));
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table
}

/// Keeps a filled table from breaking a node's name. The first column has the names, and any other may mention one.
fn keep_names_whole(table: &mut Table) {
    let longest_word = |table: &Table, column| {
        let texts =
            table.column_cells_with_header_iter(column).flatten().map(|cell| cell.content());
        texts
            .filter_map(|text| text.split(' ').map(|word| word.chars().count()).max())
            .max()
            .unwrap_or(0)
    };
    // A name may be in brackets. Other words of that length stay whole too, but a long path does not.
    let word_chars_max = longest_word(table, 0) + 3;
    for index in 0..table.column_count() {
        let chars = longest_word(table, index).min(word_chars_max) as u16;
        let column = table.column_mut(index).expect("it was counted");
        let least = ColumnConstraint::LowerBoundary(Width::Fixed(chars + column.padding_width()));
        column.set_constraint(if index == 0 { ColumnConstraint::ContentWidth } else { least });
    }
}

/// The output of `ctl generations`; ends in a newline.
pub fn render_generations(listing: &GenerationListing) -> String {
    let mut table = plain_table();
    let header = ["node", "generation", "base", "cut", "since (UTC)", "size", "why it is kept"];
    table.set_header(header);
    for node in &listing.nodes {
        let mut name =
            if node.answering { node.name.clone() } else { format!("{} (silent)", node.name) };
        for kept in &node.generations {
            let hash = kept.base_hash.as_deref().and_then(|hash| hash.get(..8));
            table.add_row([
                std::mem::take(&mut name),
                kept.number.to_string(),
                hash.unwrap_or("?").to_owned(),
                kept.cut_seq.map_or("?".to_owned(), |cut| cut.to_string()),
                kept.since.clone().unwrap_or_else(|| "?".to_owned()),
                bytes(kept.bytes),
                kept.why.clone(),
            ]);
        }
        if node.generations.is_empty() {
            table.add_row([name.as_str(), "?", "", "", "", "", "it has not been seen yet"]);
        }
    }
    keep_names_whole(&mut table);
    let mut out = format!("{table}\n");
    for node in &listing.nodes {
        for file in &node.deleted_for_space {
            out.push_str(&format!(
                "{} was short of disk space at {}, and removed generation {} ({}). It was kept {}.\n",
                node.name,
                file.deleted_at.as_deref().unwrap_or("?"),
                file.number,
                bytes(file.bytes),
                file.why_it_was_kept
            ));
        }
    }
    if !listing.held_back_by.is_empty() {
        out.push_str(&format!(
            "{} does not have the current generation yet: until then the other nodes keep what it may need, up to \
             keep.bytes\n",
            listing.held_back_by.join(" and ")
        ));
    }
    out
}

/// Formats a duration with one decimal, such as "81.5 ms" or "2.3 s".
pub fn milliseconds(ms: f64) -> String {
    if ms < 1000.0 { format!("{ms:.1} ms") } else { format!("{:.1} s", ms / 1000.0) }
}

/// Formats a duration in whole units, such as "12 ms", "61 s", "3 min" or "2 h".
pub fn format_ms_whole(ms: u64) -> String {
    match ms / 1000 {
        0 => format!("{ms} ms"),
        s @ 1..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s => format!("{} h", s / 3600),
    }
}

/// The text, or its beginning and an ellipsis.
pub fn shorten(text: &str, chars_max: usize) -> String {
    if text.chars().count() <= chars_max {
        return text.to_owned();
    }
    let kept: String = text.chars().take(chars_max - 1).collect();
    format!("{kept}…")
}

#[cfg(test)]
mod tests;
