//! Operations of the tools that write files: `shelf export`, `import` and `repair`. A new file is complete or does not
//! exist. An interrupted repair is continued by the next one.

use std::fs;
use std::sync::Arc;

use anyhow::{Context, ensure};
use packmaster_cli::tools::shelf::export;
use packmaster_cli::tools::shelf::import;
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::shelf;
use packmaster_core::storage::mem::MemDisk;
use packmaster_core::storage::{CHECK_BLOCK, Disk, DiskFile};
use packmaster_sim::crash::content::{DataFileFixture, LARGE, plain_file, put, read, record};
use packmaster_sim::crash::{Operation, assertions};
use tempfile::TempDir;

const SITE: &str = "site.durus";

#[test]
#[ignore = "the long run"]
fn long_run_each_tool_survives_a_crash_before_each_change() {
    assertions::all_survive(&operations());
}

#[test]
fn skipped_syncs_are_noticed() {
    assertions::skipped_syncs_are_noticed(&operations(), &[]);
}

fn operations() -> Vec<Operation> {
    let history = DataFileFixture::of(8, LARGE);
    vec![
        makes("tool: export", exported(history.bytes.clone())),
        makes("tool: import", imported()),
        repairs(history.bytes),
    ]
}

type Tool = dyn Fn(&dyn Disk) -> anyhow::Result<()> + Send + Sync;

fn file_of(bytes: &[u8]) -> anyhow::Result<Arc<dyn DiskFile>> {
    let disk = MemDisk::new();
    put(&disk, "copy", bytes)?;
    Ok(disk.open("copy")?)
}

fn exported(bytes: Vec<u8>) -> Arc<Tool> {
    Arc::new(move |disk| {
        let objects = ObjectLocations::of(file_of(&bytes)?, None, &mut |_, _| {})?;
        export::write(objects, disk, SITE).map(|_| ())
    })
}

/// Imports a file of Durus 3.7 with two objects, its index, and nothing after the index.
fn imported() -> Arc<Tool> {
    let dir = TempDir::new().expect("create a directory");
    let source = dir.path().join("old.durus");
    let put = |oid, refs: &[u64]| {
        let record = record(oid, &vec![5; LARGE], refs);
        [&(record.len() as u32).to_be_bytes()[..], &record].concat()
    };
    let records = [put(0, &[1]), put(1, &[]), vec![0; 4]].concat();
    let index = 14 + records.len() as u64;
    let bytes = [&b"DFS20\0"[..], &index.to_be_bytes(), &records, &[0; 8]].concat();
    fs::write(&source, bytes).expect("write a file");
    Arc::new(move |disk| {
        let source = dir.path().join(source.file_name().context("the source has a name")?);
        import::import_into_plain_file(source.to_str().context("a path in UTF-8")?, disk, SITE)
            .map(|_| ())
    })
}

/// A tool that creates a new file.
fn makes(name: &'static str, tool: Arc<Tool>) -> Operation {
    let disk = MemDisk::new();
    tool(&disk).expect("run the tool without faults");
    let wanted = read(&disk, SITE).expect("read the file that was just created");
    let again = tool.clone();
    Operation {
        name,
        before: Box::new(|disk| put(&**disk, "other", &plain_file())),
        act: Box::new(move |disk, acked| {
            tool(&**disk)?;
            *acked = 1;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            let is_there = disk.exists(SITE)?;
            ensure!(is_there || crash.acked == 0, "the created file is gone");
            if !is_there {
                again(&**disk)?;
            }
            ensure!(read(&**disk, SITE)? == wanted, "the file exists, but is incomplete");
            // If the file exists, the tool is not run again, so no more is durable than before.
            Ok(if is_there { crash.acked } else { 1 })
        }),
    }
}

/// Repairs damage in three places.
fn repairs(good: Vec<u8>) -> Operation {
    let mut bad = good.clone();
    let places = [30, CHECK_BLOCK as usize + 100, good.len() - 50];
    places.iter().for_each(|at| bad[*at] ^= 255);
    let before = bad.clone();
    let copy = good.clone();
    let repair = move |disk: &dyn Disk| -> anyhow::Result<()> {
        shelf::repair(disk, SITE, Some(&file_of(&copy)?))?;
        Ok(())
    };
    let again = repair.clone();
    Operation {
        name: "tool: repair",
        before: Box::new(move |disk| put(&**disk, SITE, &before)),
        act: Box::new(move |disk, acked| {
            repair(&**disk)?;
            *acked = 1;
            Ok(())
        }),
        check: Box::new(move |disk, crash| {
            if crash.acked > 0 {
                ensure!(read(&**disk, SITE)? == good, "the repair was undone");
                let names = disk.list()?.into_iter().filter(|name| name != SITE);
                let kept = names.map(|name| read(&**disk, &name)).collect::<Result<Vec<_>, _>>()?;
                for at in places {
                    let was = &bad[at - 5..at + 5];
                    let has = |kept: &Vec<u8>| kept.windows(was.len()).any(|part| part == was);
                    ensure!(kept.iter().any(has), "the old bytes at {at} are gone");
                }
            }
            again(&**disk)?;
            ensure!(read(&**disk, SITE)? == good, "another repair does not complete the file");
            Ok(1)
        }),
    }
}
