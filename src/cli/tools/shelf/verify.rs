//! `packmaster shelf verify`: reports the state of a file, where it is damaged, and which command helps.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use indicatif::ProgressBar;
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::next_step;
use packmaster_core::shelf::{
    OffsetMap, Scan, ScanItem, ScanResult, Shelf, ShelfError, TornTail, announced_len,
    find_flipped_bit, parse,
};
use packmaster_core::storage::checked::CheckedDisk;
use packmaster_core::storage::{CHECK_BLOCK, Disk, DiskFile};
use packmaster_core::types::{Chain, Oid, Seq};
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::errln;
use packmaster_server::terminal::buffered_stdout;

use super::past::{self, PointInTime, class_name};
use super::proof::{FileVerificationResult, HashMismatch, verify_hashes_in_parallel};
use super::{progress_bar, scan_up_to};
use crate::tools::{error_text, open_read_only, split_dir_and_name};

const EXIT_STATUS_TORN_TAIL: u8 = 3;
const EXIT_STATUS_STOCK_APPENDED: u8 = 4;
pub const EXIT_STATUS_NO_CHAIN: u8 = 5;
const EXIT_STATUS_DAMAGED: u8 = 6;
/// Only this many entries of a long list are shown, and the others counted.
const LISTED_MAX: usize = 10;
/// The command that adds the chain after stock Durus has appended.
const ADOPT_SUBCOMMAND: &str = "adopt";

#[derive(Debug, clap::Args)]
pub struct Args {
    pub file: PathBuf,
    /// Open the file as a client would, follow every reference from the root, and report its point in time
    #[arg(long)]
    pub restore_check: bool,
}

/// The result of `verify`.
#[derive(Debug)]
pub struct FileDiagnosis {
    /// The condition of the file, in a few words.
    pub verdict: String,
    /// What the file contains.
    pub state: String,
    pub next: Option<SuggestedRemedy>,
}

/// What to do with a file that is damaged or has no chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SuggestedRemedy {
    /// The `shelf` command that repairs the file.
    Mend(&'static str),
    /// Nothing is wrong with the file, and a node can import it.
    Import,
}

#[derive(Default)]
struct FileContentSummary {
    transactions_since_seal: u64,
    object_record_count: u64,
    /// Base hash of the last seal.
    base_hash: Option<Chain>,
}

impl FileContentSummary {
    fn add(&mut self, found: &ScanItem<'_>) {
        match found {
            ScanItem::Base { .. } => self.object_record_count += 1,
            ScanItem::Plain { records, .. } => self.object_record_count += records.len() as u64,
            ScanItem::Seal { tip, .. } => {
                self.base_hash = Some(tip.chain);
                self.transactions_since_seal = 0;
            }
            ScanItem::Chained { records, .. } => {
                self.transactions_since_seal += 1;
                self.object_record_count += records.len() as u64;
            }
        }
    }
}

/// Reads and verifies a whole file. Returns an error if it cannot be read or is corrupt.
pub fn verify_named_file(disk: &dyn Disk, name: &str) -> Result<FileDiagnosis> {
    verify_and_diagnose_file(&disk.open(name)?, &ProgressBar::hidden())
}

fn verify_and_diagnose_file(file: &Arc<dyn DiskFile>, bar: &ProgressBar) -> Result<FileDiagnosis> {
    let mut counts = FileContentSummary::default();
    let verified = verify_hashes_in_parallel(file, bar, &mut |found| counts.add(&found));
    let (scan, end) = match verified {
        Ok(result) if result.hash_mismatches.is_empty() => {
            (result.finished_scan, result.tail_findings)
        }
        // To distinguish damage from an incomplete write at the end, the file is read again, step by step.
        _ => {
            counts = FileContentSummary::default();
            bar.reset();
            scan_up_to(file, &PointInTime::default(), bar, &mut |found| counts.add(&found))?
        }
    };
    scan.check_only_last_is_torn(&end)?;
    let transactions = counts.transactions_since_seal;
    let objects = counts.object_record_count;
    let state = match (scan.sealed(), counts.base_hash) {
        (Some((info, tip)), Some(base_hash)) => format!(
            "generation {} (base hash {base_hash}, cut {}), {transactions} transactions after its seal, \
             {objects} object records; {tip}",
            info.generation, info.cut
        ),
        _ => format!("a plain Durus file, {objects} object records"),
    };
    let (verdict, next) = verdict_and_remedy(&scan, &end);
    Ok(FileDiagnosis { verdict, state, next })
}

/// The state of a file in a few words, and what to do with it.
fn verdict_and_remedy(scan: &Scan, end: &ScanResult) -> (String, Option<SuggestedRemedy>) {
    if let Some(TornTail { offset, len }) = &end.torn {
        let what = format!(
            "incomplete, {len} bytes from offset {offset} on are an unfinished transaction"
        );
        return (what, Some(SuggestedRemedy::Mend("adopt --cut-torn")));
    }
    if let Some(offset) = end.foreign {
        let what = format!("stock Durus has appended from offset {offset} on");
        return (what, Some(SuggestedRemedy::Mend(ADOPT_SUBCOMMAND)));
    }
    if scan.sealed().is_some() {
        return ("complete and verified".to_owned(), None);
    }
    ("a healthy Durus file without a hash chain".to_owned(), Some(SuggestedRemedy::Import))
}

/// Prints the result and returns the exit status.
pub fn verify_and_print_result(args: &Args) -> Result<u8> {
    let Args { file: path, restore_check } = args;
    let file = open_read_only(path)?;
    let mut out = buffered_stdout();
    let diagnosis = verify_and_diagnose_file(&file, &progress_bar());
    if let Err(error) = &diagnosis
        && let Some(ShelfError::Corrupt { offset, seq, .. }) = error.downcast_ref()
    {
        errln!("{}", error_text(error));
        print_damage_report(path, &file, (*offset, *seq), &mut out)?;
        return Ok(EXIT_STATUS_DAMAGED);
    }
    let FileDiagnosis { verdict, state, next } = diagnosis?;
    let name = path.display().to_string();
    writeln!(out, "{name}: {verdict}: {state}")?;
    out.flush()?;
    match next {
        None if *restore_check => check_references_from_root(path, &mut out),
        None => Ok(0),
        Some(SuggestedRemedy::Mend(verb)) => {
            let adopt = format!("packmaster shelf {verb} {}", quoted(&name));
            writeln!(out, "{}", next_step::run(adopt, "To fix that"))?;
            let has_appended = verb == ADOPT_SUBCOMMAND;
            Ok(if has_appended { EXIT_STATUS_STOCK_APPENDED } else { EXIT_STATUS_TORN_TAIL })
        }
        Some(SuggestedRemedy::Import) => {
            let serve = format!("packmaster serve --file {}", quoted(&name));
            writeln!(out, "A node that is configured by hand takes it with: import = {name:?}")?;
            writeln!(out, "{}", next_step::run(serve, "To start a node that serves a copy of it"))?;
            let restored =
                if *restore_check { check_references_from_root(path, &mut out)? } else { 0 };
            Ok(if restored == 0 { EXIT_STATUS_NO_CHAIN } else { restored })
        }
    }
}

/// Follows every reference, as the clients of a restored file would do sooner or later.
fn check_references_from_root(file: &Path, out: &mut dyn Write) -> Result<u8> {
    let objects = past::locate_objects_as_of(file, &PointInTime::default())?;
    let mut dangling = Vec::new();
    let reached = objects.walk(&mut |from, to| dangling.push((from, to)))?;
    let all = objects.oids().count();
    // A master has served this database, and no client has stored anything yet.
    let is_empty = all == 0 && objects.reached().sealed.is_some_and(|(_, tip)| tip.seq > Seq(0));
    if !reached.contains(Oid::ROOT.0) && !is_empty {
        writeln!(out, "the file has no root object: nothing was ever stored in it")?;
        return Ok(EXIT_STATUS_DAMAGED);
    }
    let state = past::describe(&objects);
    writeln!(out, "restore check: {state}; {all} objects, {} of them in use", reached.len())?;
    let line =
        |(from, to): &(Oid, Oid)| format!("object {from} refers to {to}, which does not exist");
    print_truncated_list(&dangling.iter().map(line).collect::<Vec<_>>(), out)?;
    Ok(if dangling.is_empty() { 0 } else { EXIT_STATUS_DAMAGED })
}

fn print_truncated_list(lines: &[String], out: &mut dyn Write) -> Result<()> {
    for line in lines.iter().take(LISTED_MAX) {
        writeln!(out, "{line}")?;
    }
    if lines.len() > LISTED_MAX {
        writeln!(out, "and {} more", lines.len() - LISTED_MAX)?;
    }
    Ok(())
}

/// Describes the damage: which part is affected, which objects it contains, and what is intact. `first` is the first
/// fault from the beginning of the file.
fn print_damage_report(
    path: &Path,
    file: &Arc<dyn DiskFile>,
    first: (u64, Seq),
    out: &mut dyn Write,
) -> Result<()> {
    let mut transactions = 0;
    let proved = verify_hashes_in_parallel(file, &ProgressBar::hidden(), &mut |found| {
        transactions += u64::from(matches!(found, ScanItem::Chained { .. }));
    });
    let mut repairs_itself = false;
    match proved {
        Ok(FileVerificationResult { hash_mismatches: bad, .. }) if !bad.is_empty() => {
            let mut lines = Vec::new();
            repairs_itself = true;
            for bad in &bad {
                let (line, is_one_bit) = match bad {
                    HashMismatch::Transaction { offset } => {
                        describe_damaged_transaction(file, *offset)?
                    }
                    HashMismatch::Base { seal_byte_range } => {
                        (describe_damaged_base(path, file, seal_byte_range.start)?, false)
                    }
                };
                repairs_itself &= is_one_bit;
                lines.push(line);
            }
            print_truncated_list(&lines, out)?;
            let base = bad.iter().any(|bad| matches!(bad, HashMismatch::Base { .. }));
            let good = transactions - (bad.len() - usize::from(base)) as u64;
            let base = if base { "" } else { "the packed part and " };
            if transactions > 0 {
                writeln!(out, "intact: {base}{good} of {transactions} transactions")?;
            }
        }
        _ if first.1 > Seq(0) => {
            writeln!(out, "everything before offset {} is intact", first.0)?;
        }
        // The file has no chain, or the damage is before it.
        _ => {}
    }
    let name = path.display().to_string();
    if repairs_itself {
        let repair = format!("packmaster shelf repair {}", quoted(&name));
        writeln!(out, "{}", next_step::run(repair, "The repair needs no copy"))?
    } else {
        writeln!(out, "{}", super::repair::advice_without_copy(&name))?
    }
    Ok(())
}

/// Describes a damaged transaction. Also returns whether a single flipped bit is all that is wrong.
fn describe_damaged_transaction(file: &Arc<dyn DiskFile>, offset: u64) -> Result<(String, bool)> {
    let mut before = Chain::ZERO;
    file.read_at(offset - Chain::LEN as u64, &mut before.0)?;
    let mut head = [0; 8];
    file.read_at(offset, &mut head)?;
    let mut bytes = vec![0; announced_len(&head).unwrap_or_default() as usize];
    file.read_at(offset, &mut bytes)?;
    let flipped = find_flipped_bit(&before, &bytes);
    let place = match flipped {
        Some((at, _)) => format!("one bit of the byte at offset {} is wrong", offset + at as u64),
        None => "is damaged".to_owned(),
    };
    let what = match parse(&bytes) {
        Ok(tx) => {
            let named = |at: &packmaster_core::shelf::TxRecordLocation| {
                format!("{} ({})", at.oid, class_name(at.record(&bytes)).unwrap_or_default())
            };
            let objects: Vec<String> = tx.records.iter().take(LISTED_MAX).map(named).collect();
            let more = match tx.records.len().saturating_sub(LISTED_MAX) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let time = exact_rfc3339(tx.meta.time_us).unwrap_or_default();
            format!("seq {} of {time}, which stored {}{more}", tx.meta.seq, objects.join(", "))
        }
        Err(_) => "a transaction".to_owned(),
    };
    Ok((format!("{what}: {} bytes at offset {offset}: {place}", bytes.len()), flipped.is_some()))
}

/// The base has a single hash. The table of checksums that a node keeps beside its file shows the damaged blocks.
fn describe_damaged_base(path: &Path, file: &Arc<dyn DiskFile>, base_len: u64) -> Result<String> {
    let (dir, name) = split_dir_and_name(path)?;
    let packed = format!("the packed part of {base_len} bytes is damaged");
    let disk = CheckedDisk::new(Arc::new(PosixDisk::read_only(dir)));
    let Ok(Some(shelf)) = Shelf::open_with_bad_base(&disk, name) else {
        return Ok(format!(
            "{packed}. The file {name}.crc, which a node keeps with its data file, would locate the damage, but it \
             is missing or too short"
        ));
    };
    let blocks = shelf.take_doubts();
    let mut start = [0; 8];
    file.read_at(8, &mut start)?;
    let map = OffsetMap::open(file, 16 + u64::from_be_bytes(start))?;
    let places = map.map_or_else(|| Ok(Vec::new()), |map| map.places())?;
    let objects = |block: u64| {
        // The last object before the block may extend into it.
        let first = places.partition_point(|(offset, _)| *offset <= block).saturating_sub(1);
        let inside = places[first..].iter().take_while(|(offset, _)| *offset < block + CHECK_BLOCK);
        inside.take(LISTED_MAX).map(|(_, oid)| oid.to_string()).collect::<Vec<_>>().join(" ")
    };
    let lines = blocks.iter().take(LISTED_MAX).map(|block| {
        let oids = objects(*block);
        format!("\n  {CHECK_BLOCK} bytes at offset {block}, which contain the objects {oids}")
    });
    Ok(format!("{packed}; damaged blocks: {}{}", blocks.len(), lines.collect::<String>()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use packmaster_core::shelf::testing::{commit, plain_file};

    use super::*;
    use crate::tools::shelf::adopt::add_hash_chain;

    fn status(file: &Path) -> Result<u8> {
        verify_and_print_result(&Args { file: file.to_owned(), restore_check: false })
    }

    #[test]
    fn every_state_has_its_status() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("site.durus");
        let plain = plain_file(&[(0, b"root", &[])], &[&[(1, b"one", &[0])]]);
        fs::write(&file, &plain)?;
        assert_eq!(status(&file)?, EXIT_STATUS_NO_CHAIN);
        fs::write(&file, [&plain[..], b"\0\0\0\0\0\0\0\x50piece"].concat())?;
        assert_eq!(status(&file)?, EXIT_STATUS_TORN_TAIL);
        fs::write(&file, &plain)?;
        add_hash_chain(&file, false)?;
        assert_eq!(status(&file)?, 0);
        let whole = fs::read(&file)?;
        let stock = packmaster_core::shelf::testing::plain_transaction(&[(1, b"stock", &[])]);
        fs::write(&file, [&whole[..], &stock].concat())?;
        assert_eq!(status(&file)?, EXIT_STATUS_STOCK_APPENDED);
        let mut bad = whole.clone();
        bad[60] ^= 1;
        fs::write(&file, &bad)?;
        assert_eq!(status(&file)?, EXIT_STATUS_DAMAGED);
        Ok(())
    }

    #[test]
    fn damage_is_shown_with_its_place_and_objects() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("site.durus");
        let disk = PosixDisk::new(dir.path());
        let mut shelf = Shelf::create(&disk, "site.durus")?;
        for nth in 0..3 {
            commit(&mut shelf, &[(nth, b"\x80\x02capp\nPage\n.", &[])]);
        }
        let at = shelf.tip_at(Seq(1))?.expect("a tip").offset + 48;
        drop(shelf);
        let mut bytes = fs::read(&path)?;
        bytes[at as usize] ^= 16;
        fs::write(&path, bytes)?;
        let mut output = Vec::new();
        print_damage_report(&path, &disk.open("site.durus")?, (0, Seq(2)), &mut output)?;
        let output = String::from_utf8(output)?;
        assert!(
            output.contains(&format!("one bit of the byte at offset {at} is wrong")),
            "{output}"
        );
        assert!(output.contains("seq 2 of") && output.contains("stored 1 (app.Page)"), "{output}");
        assert!(output.contains("the packed part and 2 of 3 transactions"), "{output}");
        assert!(output.contains("next: packmaster shelf repair "), "{output}");
        Ok(())
    }
}
