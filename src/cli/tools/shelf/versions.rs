//! `packmaster shelf show`, `history` and `blame`: the states of one object, and which transactions changed it.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Result, bail};
use packmaster_core::admin::exact_rfc3339;
use packmaster_core::shelf::{ScanItem, refs};
use packmaster_core::types::Oid;
use packmaster_server::pickle::Reader;
use packmaster_server::terminal::buffered_stdout;
use serde_json::json;

use super::past::{PointInTime, class_name, parse_oid};
use super::{OutputFormat, progress_bar, scan_up_to};
use crate::tools::open_read_only;

#[derive(Debug, clap::Args)]
pub struct Args {
    file: PathBuf,
    /// The object's id, such as 12 or 0x0c; 0 is the root
    #[arg(value_parser = parse_oid)]
    oid: u64,
    #[command(flatten)]
    at: PointInTime,
    /// Format of standard output
    #[arg(long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

/// One state of an object.
struct ObjectVersion {
    /// The transaction that stored this state. `None` if the state is in the base, or was stored by stock Durus.
    seq: Option<u64>,
    epoch: Option<u64>,
    commit_time_text: Option<String>,
    /// The object's record, which begins with the oid.
    record: Vec<u8>,
}

impl ObjectVersion {
    fn describe_storing_commit(&self) -> String {
        match (self.seq, &self.commit_time_text) {
            (Some(seq), Some(time)) => format!("by seq {seq} of {time}"),
            (Some(seq), None) => format!("by seq {seq}"),
            _ => "before the history in this file".to_owned(),
        }
    }

    /// The class, and one line for each entry of its state.
    fn class_and_state_lines(&self) -> (String, Vec<String>) {
        let class = class_name(&self.record).unwrap_or_default();
        let data_len = self.record[8..12].iter().fold(0, |n, byte| n << 8 | usize::from(*byte));
        let mut reader = Reader::default();
        let state = reader.read(&self.record[12..12 + data_len]).and_then(|(_, state)| {
            let unpacked = match state.first() {
                // The first byte of zlib data; no pickle begins with it.
                Some(b'x') => miniz_oxide::inflate::decompress_to_vec_zlib(state).ok()?,
                _ => state.to_vec(),
            };
            let (state, _) = reader.read(&unpacked)?;
            Some(reader.format_entries(state))
        });
        let unread = || vec![format!("<{data_len} bytes that are not a known kind of pickle>")];
        (class, state.unwrap_or_else(unread))
    }
}

/// Every state of the object in the file, the oldest first.
fn read_object_versions(args: &Args) -> Result<Vec<ObjectVersion>> {
    let file = open_read_only(&args.file)?;
    let oid = Oid(args.oid);
    let mut places = Vec::new();
    let (scan, _) = scan_up_to(&file, &args.at, &progress_bar(), &mut |found| match found {
        ScanItem::Base { oid: its, offset } if its == oid => places.push((offset, None)),
        ScanItem::Plain { offset, records, .. } => {
            let of = records.iter().filter(|at| at.oid == oid);
            places.extend(of.map(|at| (offset + at.offset, None)));
        }
        ScanItem::Chained { offset, records, meta, .. } => {
            let of = records.iter().filter(|at| at.oid == oid);
            places.extend(of.map(|at| (offset + at.offset, Some(meta))));
        }
        _ => {}
    })?;
    args.at.check_reached_in_file(&args.file, &scan.reached().unwrap_or_default())?;
    let mut versions = Vec::new();
    for (offset, meta) in places {
        let mut len = [0; 8];
        file.read_at(offset, &mut len)?;
        let mut record = vec![0; u64::from_be_bytes(len) as usize - 8];
        file.read_at(offset + 16, &mut record)?;
        versions.push(ObjectVersion {
            seq: meta.map(|meta| meta.seq.0),
            epoch: meta.map(|meta| meta.epoch.0),
            commit_time_text: meta.and_then(|meta| exact_rfc3339(meta.time_us)),
            record,
        });
    }
    if versions.is_empty() {
        bail!("{} has no object {}", args.file.display(), args.oid);
    }
    Ok(versions)
}

pub fn print_object_state(args: &Args) -> Result<()> {
    let versions = read_object_versions(args)?;
    let version = versions.last().expect("there is at least one");
    let (class, lines) = version.class_and_state_lines();
    let refs: Vec<u64> = refs(&version.record)?.map(|oid| oid.0).collect();
    let bytes = version.record.len();
    let mut out = buffered_stdout();
    if args.output == OutputFormat::Json {
        let ObjectVersion { seq, commit_time_text: time, .. } = version;
        let object = json!({
            "oid": args.oid, "class": class, "seq": seq, "time": time, "bytes": bytes, "refs": refs, "state": lines,
        });
        return Ok(writeln!(out, "{object}")?);
    }
    let stored = version.describe_storing_commit();
    writeln!(out, "oid {}: {class}, {bytes} bytes, stored {stored}", args.oid)?;
    for line in lines {
        writeln!(out, "  {line}")?;
    }
    if !refs.is_empty() {
        let refs: Vec<String> = refs.iter().map(u64::to_string).collect();
        writeln!(out, "refers to {}", refs.join(" "))?;
    }
    Ok(())
}

pub fn print_object_history(args: &Args) -> Result<()> {
    let mut out = buffered_stdout();
    for version in read_object_versions(args)? {
        let class = class_name(&version.record)?;
        let bytes = version.record.len();
        if args.output == OutputFormat::Json {
            let ObjectVersion { seq, epoch, commit_time_text: time, .. } = &version;
            let row = json!({"oid": args.oid, "class": class, "seq": seq, "epoch": epoch, "time": time,
                "bytes": bytes});
            writeln!(out, "{row}")?;
        } else {
            writeln!(out, "{class}, {bytes} bytes, stored {}", version.describe_storing_commit())?;
        }
    }
    Ok(out.flush()?)
}

/// Shows each line of the newest state with the transaction that stored it.
pub fn print_blame(args: &Args) -> Result<()> {
    let versions = read_object_versions(args)?;
    let mut blamed: Vec<(usize, String)> = Vec::new();
    for (nth, version) in versions.iter().enumerate() {
        let mut before = std::mem::take(&mut blamed);
        for line in version.class_and_state_lines().1 {
            // The same line may occur several times.
            let known = before.iter().position(|(_, its)| *its == line);
            blamed.push(known.map_or((nth, line), |known| before.remove(known)));
        }
    }
    let mut out = buffered_stdout();
    for (nth, line) in blamed {
        let version = &versions[nth];
        if args.output == OutputFormat::Json {
            let row = json!({"seq": version.seq, "time": version.commit_time_text, "line": line});
            writeln!(out, "{row}")?;
        } else {
            writeln!(out, "{:<50}  {line}", version.describe_storing_commit())?;
        }
    }
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf::Shelf;
    use packmaster_core::shelf::testing::commit;
    use packmaster_server::disk::posix::PosixDisk;

    use super::*;

    #[test]
    fn an_objects_versions_are_found_with_their_seqs() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let disk = PosixDisk::new(dir.path());
        let mut shelf = Shelf::create(&disk, "site.durus")?;
        let dict = |data: &[u8]| [&b"\x80\x02cm\nC\n.\x80\x02}("[..], data, b"u."].concat();
        commit(&mut shelf, &[(0, &dict(b"U\x01aK\x01U\x01bK\x02"), &[])]);
        commit(&mut shelf, &[(1, b"other", &[])]);
        commit(&mut shelf, &[(0, &dict(b"U\x01aK\x01U\x01bK\x03"), &[])]);
        let args = |at_seq| Args {
            file: dir.path().join("site.durus"),
            oid: 0,
            at: PointInTime::at_seq(at_seq),
            output: OutputFormat::Table,
        };
        let found = read_object_versions(&args(3))?;
        assert_eq!(found.iter().map(|version| version.seq).collect::<Vec<_>>(), [Some(1), Some(3)]);
        assert_eq!(
            found[1].class_and_state_lines(),
            ("m.C".to_owned(), vec!["a: 1".to_owned(), "b: 3".to_owned()])
        );
        assert_eq!(read_object_versions(&args(2))?.len(), 1);
        for verb in [print_object_state, print_object_history, print_blame] {
            verb(&args(3))?;
        }
        let missing = Args { oid: 9, ..args(3) };
        assert!(print_object_state(&missing).unwrap_err().to_string().contains("has no object 9"));
        Ok(())
    }
}
