//! `packmaster shelf log`: lists the transactions of a file, optionally only some of them.

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, bail};
use indicatif::ProgressBar;
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::shelf::{ScanItem, TornTail, TransactionKind, TxMeta, TxRecordLocation};
use packmaster_core::storage::DiskFile;
use packmaster_core::types::Tip;
use packmaster_server::terminal::buffered_stdout;
use serde::Serialize;

use super::past::{PointInTime, class_name, parse_oid};
use super::{OutputFormat, progress_bar, scan_up_to};
use crate::tools::moments::parse_time_us;
use crate::tools::open_read_only;

/// Bytes that are read of a record to find its class.
const CLASS_NAME_READ_BYTES: u64 = 512;
const PRINT_BYTES: usize = 64 << 10;
/// The titles and widths of the columns. The widths are fixed, so that no row waits for the later ones.
const COLUMNS: [(&str, usize); 7] = [
    ("SEQ", 10),
    ("EPOCH", 5),
    ("KIND", 11),
    ("TIME", 27),
    ("OBJECTS", 7),
    ("BYTES", 10),
    ("CHAIN", 0),
];

#[derive(Debug, Default, clap::Args)]
pub struct Args {
    pub file: PathBuf,
    /// Show only the newest N
    #[arg(long, value_name = "N")]
    pub limit: Option<usize>,
    /// Show only transactions from this time on: 2026-12-19T14:00:00+01:00, "2026-12-19 14:00 UTC", or a time ago
    /// such as 2h
    #[arg(long, value_name = "T", value_parser = parse_time_us)]
    pub since: Option<u64>,
    /// Show only transactions up to this time
    #[arg(long, value_name = "T", value_parser = parse_time_us)]
    pub until: Option<u64>,
    /// Show only transactions that stored this object
    #[arg(long, value_parser = parse_oid)]
    pub oid: Option<u64>,
    /// Show only transactions that stored an object of this class, with or without its module
    #[arg(long)]
    pub class: Option<String>,
    /// Format of standard output; json prints one object per line
    #[arg(long, value_enum, default_value_t)]
    pub output: OutputFormat,
}

impl Args {
    fn matches_time_filter(&self, meta: Option<&TxMeta>) -> bool {
        let Some(meta) = meta else { return self.since.is_none() && self.until.is_none() };
        self.since.is_none_or(|since| meta.time_us >= since)
            && self.until.is_none_or(|until| meta.time_us <= until)
    }

    /// Whether one of `records` passes the filters for oid and class. `offset` is the offset of their transaction.
    fn matches_object_filters(
        &self,
        file: &Arc<dyn DiskFile>,
        offset: u64,
        records: &[TxRecordLocation],
    ) -> bool {
        let is_of_class = |at: &TxRecordLocation| {
            let Some(wanted) = &self.class else { return true };
            let mut record = vec![0; at.len.saturating_sub(8).min(CLASS_NAME_READ_BYTES) as usize];
            // The scan reports read errors.
            let read = file.read_at(offset + at.offset + 16, &mut record);
            let class = read.ok().and_then(|()| class_name(&record).ok()).unwrap_or_default();
            class == *wanted || class.strip_suffix(wanted).is_some_and(|rest| rest.ends_with('.'))
        };
        let is_wanted =
            |at: &TxRecordLocation| self.oid.is_none_or(|oid| at.oid.0 == oid) && is_of_class(at);
        (self.oid.is_none() && self.class.is_none()) || records.iter().any(is_wanted)
    }
}

/// One transaction in the JSON output. Fields may be added, never changed.
#[derive(Default, Serialize)]
struct TransactionRow {
    /// Missing for transactions of stock Durus.
    #[serde(skip_serializing_if = "Option::is_none")]
    seq: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    epoch: Option<u64>,
    kind: String,
    /// RFC 3339; missing if the transaction has no time.
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    #[serde(rename = "objects")]
    object_count: u64,
    /// Offset of its first byte, and its whole length.
    offset: u64,
    bytes: u64,
    /// The transaction's chain hash, as 40 hex digits.
    #[serde(rename = "chain", skip_serializing_if = "Option::is_none")]
    chain_hash: Option<String>,
    #[serde(rename = "generation", skip_serializing_if = "Option::is_none")]
    seal_generation: Option<u64>,
}

impl TransactionRow {
    fn from_chained(offset: u64, objects: usize, meta: &TxMeta, tip: &Tip) -> TransactionRow {
        let seal_generation = match meta.kind {
            TransactionKind::Seal(info) => Some(info.generation.0),
            _ => None,
        };
        TransactionRow {
            seq: Some(meta.seq.0),
            epoch: Some(meta.epoch.0),
            kind: meta.kind.to_string(),
            time: exact_rfc3339(meta.time_us),
            object_count: objects as u64,
            offset,
            bytes: tip.offset - offset,
            chain_hash: Some(tip.chain.to_string()),
            seal_generation,
        }
    }

    fn for_stock_transaction(offset: u64, bytes: u64, objects: usize) -> TransactionRow {
        let kind = "plain".to_owned();
        Self { kind, object_count: objects as u64, offset, bytes, ..Self::default() }
    }

    /// Appends this row as a line.
    fn append_to(&self, text: &mut Vec<u8>, output: OutputFormat) -> io::Result<()> {
        if output == OutputFormat::Json {
            serde_json::to_writer(&mut *text, self)?;
            return writeln!(text);
        }
        let seal = self.seal_generation.map(|generation| format!("{} {generation}", self.kind));
        let cells: [&dyn Display; _] = [
            or_dash(&self.seq),
            or_dash(&self.epoch),
            seal.as_ref().unwrap_or(&self.kind),
            or_dash(&self.time),
            &self.object_count,
            &self.bytes,
            or_dash(&self.chain_hash),
        ];
        append_table_line(text, cells)
    }
}

fn or_dash(value: &Option<impl Display>) -> &dyn Display {
    value.as_ref().map_or(&"-", |value| value)
}

/// All cells are ASCII, so their bytes are their width.
fn append_table_line(text: &mut Vec<u8>, cells: [&dyn Display; COLUMNS.len()]) -> io::Result<()> {
    let mut column_start = text.len();
    for (cell, (_, width)) in cells.into_iter().zip(COLUMNS) {
        text.resize(column_start.max(text.len()) + 1, b' ');
        write!(text, "{cell}")?;
        column_start += width + 2;
    }
    writeln!(text)
}

pub fn list_transactions(args: &Args) -> Result<()> {
    let file = open_read_only(&args.file)?;
    let (mut out, mut text, mut newest) = (buffered_stdout(), Vec::new(), VecDeque::new());
    if args.output == OutputFormat::Table {
        append_table_line(&mut text, COLUMNS.each_ref().map(|(title, _)| title as &dyn Display))?;
    }
    let mut printed = Ok(());
    let mut print = |row: &TransactionRow| {
        row.append_to(&mut text, args.output)?;
        if text.len() >= PRINT_BYTES {
            out.write_all(&text)?;
            text.clear();
        }
        io::Result::Ok(())
    };
    // The rows would run through the bar.
    let prints_to_terminal = args.limit.is_none() && io::stdout().is_terminal();
    let bar = if prints_to_terminal { ProgressBar::hidden() } else { progress_bar() };
    let scanned = scan_up_to(&file, &PointInTime::default(), &bar, &mut |found| {
        let (row, meta, records) = match &found {
            ScanItem::Base { .. } => return,
            ScanItem::Plain { offset, bytes, records } => {
                let row = TransactionRow::for_stock_transaction(*offset, *bytes, records.len());
                (row, None, *records)
            }
            ScanItem::Seal { offset, meta, tip } => {
                (TransactionRow::from_chained(*offset, 0, meta, tip), Some(meta), &[][..])
            }
            ScanItem::Chained { offset, records, meta, tip, .. } => {
                let row = TransactionRow::from_chained(*offset, records.len(), meta, tip);
                (row, Some(meta), *records)
            }
        };
        let is_in_period = args.matches_time_filter(meta);
        if !is_in_period || !args.matches_object_filters(&file, row.offset, records) {
            return;
        }
        if let Some(limit) = args.limit {
            newest.push_back(row);
            newest.drain(..newest.len().saturating_sub(limit));
        } else if printed.is_ok() {
            printed = print(&row);
        }
    });
    printed?;
    newest.iter().try_for_each(print)?;
    out.write_all(&text)?;
    out.flush()?;
    // Everything that could be read is shown before an error.
    let (_, end) = scanned?;
    if let Some(TornTail { offset, len }) = end.torn {
        bail!("the file ends with an incomplete transaction: {len} bytes from offset {offset} on");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf::testing::plain_file;
    use packmaster_core::storage::Disk;
    use packmaster_core::storage::mem::MemDisk;
    use packmaster_core::types::Oid;

    use super::*;

    #[test]
    fn rows_leave_out_what_stock_transactions_do_not_have() -> Result<()> {
        let row = serde_json::to_string(&TransactionRow::for_stock_transaction(40, 8, 0))?;
        assert_eq!(row, r#"{"kind":"plain","objects":0,"offset":40,"bytes":8}"#);
        assert_eq!(exact_rfc3339(1_700_000_000_000_000).as_deref(), Some("2023-11-14T22:13:20Z"));
        Ok(())
    }

    #[test]
    fn cells_stand_below_their_titles_and_a_long_one_keeps_a_space() -> Result<()> {
        let mut text = Vec::new();
        append_table_line(&mut text, COLUMNS.each_ref().map(|(title, _)| title as &dyn Display))?;
        for seq in [None, Some(u64::MAX)] {
            let row = TransactionRow { seq, ..TransactionRow::for_stock_transaction(40, 88, 3) };
            row.append_to(&mut text, OutputFormat::Table)?;
        }
        let text = String::from_utf8(text)?;
        let [titles, short, long] = Vec::from_iter(text.lines())[..] else { panic!("{text}") };
        assert_eq!(
            (short.find("plain"), short.find("88")),
            (titles.find("KIND"), titles.find("BYTES"))
        );
        assert_eq!(long.split_whitespace().count(), COLUMNS.len(), "{long}");
        Ok(())
    }

    #[test]
    fn transactions_are_found_by_object_and_class() {
        let disk = MemDisk::new();
        let file = disk.create("f").unwrap();
        let stored = [(7, &b"\x80\x02capp.pages\nPage\n."[..], &[][..])];
        file.write_at(0, &plain_file(&[], &[&stored])).unwrap();
        let (mut offset, mut records) = (0, Vec::new());
        let mut scan = packmaster_core::shelf::Scan::new(file.clone(), None).unwrap();
        scan.finish(&mut |found| {
            if let ScanItem::Plain { offset: at, records: found, .. } = found {
                (offset, records) = (at, found.to_vec());
            }
        })
        .unwrap();
        assert_eq!(records[0].oid, Oid(7));
        let wants = |oid, class: Option<&str>| {
            let args = Args { oid, class: class.map(str::to_owned), ..Args::default() };
            args.matches_object_filters(&file, offset, &records)
        };
        assert!(wants(None, None) && wants(Some(7), None) && !wants(Some(8), None));
        assert!(wants(None, Some("Page")) && wants(Some(7), Some("app.pages.Page")));
        assert!(!wants(None, Some("age")) && !wants(Some(8), Some("Page")));
        let late = Args { since: Some(1), ..Args::default() };
        assert!(!late.matches_time_filter(None), "stock Durus does not say when");
    }
}
