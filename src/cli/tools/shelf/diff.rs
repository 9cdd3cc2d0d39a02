//! `packmaster shelf diff`: what has changed between two files, or between two points in time of one file.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;

use anyhow::Result;
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::types::Oid;
use packmaster_server::errln;
use packmaster_server::terminal::buffered_stdout;
use serde_json::json;

use super::OutputFormat;
use super::past::{self, PointInTime, class_name};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The older file
    #[arg(value_name = "A")]
    old: PathBuf,
    /// The newer file; without it, the current state of A is compared with the given point in time
    #[arg(value_name = "B", required_unless_present_any = ["at_seq", "at_time"])]
    new: Option<PathBuf>,
    /// The point in time in A.
    #[command(flatten)]
    at: PointInTime,
    /// List each object, not only the counts
    #[arg(long)]
    objects: bool,
    /// Format of standard output; json prints one object per line
    #[arg(long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

/// How an object differs between the two states.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ObjectChangeKind {
    Added,
    Changed,
    Gone,
}

impl ObjectChangeKind {
    fn name(self) -> &'static str {
        ["added", "changed", "gone"][self as usize]
    }
}

pub fn print_object_differences(args: &Args) -> Result<()> {
    let mut old = past::locate_objects_as_of(&args.old, &args.at)?;
    let mut new = past::locate_objects_as_of(
        args.new.as_ref().unwrap_or(&args.old),
        &PointInTime::default(),
    )?;
    if args.output == OutputFormat::Table {
        errln!("from {} to {}", past::describe(&old), past::describe(&new));
    }
    let mut out = buffered_stdout();
    let mut classes: BTreeMap<String, [u64; 3]> = BTreeMap::new();
    for_each_changed_object(&mut old, &mut new, &mut |oid, change, class| {
        classes.entry(class.clone()).or_default()[change as usize] += 1;
        match (args.objects, args.output) {
            (false, _) => Ok(()),
            (true, OutputFormat::Json) => {
                let row = json!({"oid": oid.0, "change": change.name(), "class": class});
                Ok(writeln!(out, "{row}")?)
            }
            (true, OutputFormat::Table) => Ok(writeln!(out, "{:<8} {oid} {class}", change.name())?),
        }
    })?;
    if !args.objects {
        print_counts_by_class(&mut out, &classes, args.output)?;
    }
    Ok(out.flush()?)
}

fn for_each_changed_object(
    old: &mut ObjectLocations,
    new: &mut ObjectLocations,
    on_change: &mut dyn FnMut(Oid, ObjectChangeKind, String) -> Result<()>,
) -> Result<()> {
    let mut oids: Vec<Oid> = old.oids().chain(new.oids()).collect();
    oids.sort_unstable();
    oids.dedup();
    for oid in oids {
        let (change, record) = match (old.record(oid)?, new.record(oid)?) {
            (None, Some(after)) => (ObjectChangeKind::Added, after),
            (Some(before), None) => (ObjectChangeKind::Gone, before),
            (Some(before), Some(after)) if before != after => (ObjectChangeKind::Changed, after),
            _ => continue,
        };
        on_change(oid, change, class_name(record)?)?;
    }
    Ok(())
}

fn print_counts_by_class(
    out: &mut dyn Write,
    classes: &BTreeMap<String, [u64; 3]>,
    output: OutputFormat,
) -> Result<()> {
    if output == OutputFormat::Json {
        for (class, [added, changed, gone]) in classes {
            let row = json!({"class": class, "added": added, "changed": changed, "gone": gone});
            writeln!(out, "{row}")?;
        }
        return Ok(());
    }
    if classes.is_empty() {
        return Ok(writeln!(out, "no object differs")?);
    }
    writeln!(out, "{:>8} {:>8} {:>8}  CLASS", "ADDED", "CHANGED", "GONE")?;
    for (class, [added, changed, gone]) in classes {
        writeln!(out, "{added:>8} {changed:>8} {gone:>8}  {class}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf::testing::plain_file;
    use packmaster_core::storage::Disk;
    use packmaster_core::storage::mem::MemDisk;

    use super::*;

    #[test]
    fn every_kind_of_change_is_told_once() {
        let disk = MemDisk::new();
        let objects = |name: &str, bytes: Vec<u8>| {
            let file = disk.create(name).unwrap();
            file.write_at(0, &bytes).unwrap();
            ObjectLocations::of(file, None, &mut |_, _| {}).unwrap()
        };
        let a = &[(0, &b"root"[..], &[][..]), (1, b"\x80\x02cm\nA\n.", &[]), (2, b"gone", &[])];
        let b = &[(0, &b"root"[..], &[][..]), (1, b"\x80\x02cm\nB\n.", &[]), (3, b"new", &[])];
        let mut changes = Vec::new();
        let (mut old, mut new) =
            (objects("a", plain_file(a, &[])), objects("b", plain_file(b, &[])));
        for_each_changed_object(&mut old, &mut new, &mut |oid, change, class| {
            changes.push(format!("{} {oid} {class}", change.name()));
            Ok(())
        })
        .unwrap();
        assert_eq!(changes, ["changed 1 m.B", "gone 2 ?", "added 3 ?"]);
    }
}
