//! `ctl orphans`: data that nodes have set aside when they cut it off their files or replaced it.
//!
//! Data that was cut off was never committed, or was damaged. Together with the beginning of the file it gives a Durus
//! file: the database as that node had it. Like every copy, that file is verified by its hash chain.
//!
//! A whole data file that a node could not account for is different: it may have acknowledged commits (`whole_file`).

mod whole_file;

use std::fmt::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::datadir::orphans::{
    HEADER_BYTES_MAX, ORPHANS_DIRECTORY, OrphanFileHeader, is_unaccounted,
};
use packmaster_core::next_step;
use packmaster_core::replica::{FileOffer, Options, ReplicaError, Source, SourceError};
use packmaster_core::shelf::{TransactionKind, parse, split_transactions};
use packmaster_core::storage::task::FORKED;
use packmaster_core::types::Chain;
use packmaster_proto::admin::admin_request::Verb as Ask;
use packmaster_proto::admin::{ListFiles, ReadFile, STALE_FILE};
use serde_json::{Value, json};

use super::backup::copy_source_to_file;
use crate::client::{Client, Failure, refused};
use crate::ctl::CtlOutput;
use crate::tools::borderless_table;
use crate::tools::destination::check_new_file_path;
use crate::tools::replicate::remote::{READ_REQUEST_BYTES, RemoteSource};
use crate::tools::shelf::past::class_name;

type Result<T, E = SourceError> = std::result::Result<T, E>;

/// Numbers in a file name from this value on are times, in microseconds since 1970.
const TIMESTAMP_US_MIN: u64 = 1_000_000_000_000_000;

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// List the data that each node has cut off or replaced, and why
    #[command(after_help = "Example: packmaster ctl orphans list")]
    List,
    /// Show the transactions in an orphan: when they were written, and which objects they stored
    #[command(
        after_help = "Example: packmaster ctl orphans show g00000001-seq12-14-0a1b2c3d.orphan"
    )]
    Show {
        /// The name, as in `list`
        name: String,
    },
    /// Write the database as that node had it with these transactions, as a Durus file
    #[command(
        after_help = "Example: packmaster ctl orphans export g00000001-seq12-14-0a1b2c3d.orphan then.durus"
    )]
    Export {
        /// The name, as in `list`
        name: String,
        /// The new file
        dest: PathBuf,
    },
}

/// A file that was set aside, and the node that has it.
struct OrphanFileOnNode {
    node_name: String,
    node_address: String,
    file_path: String,
    length_bytes: u64,
    /// The file's header. Only files with transactions that were cut off have one.
    header: Option<OrphanFileHeader>,
}

pub(in crate::ctl) fn run(client: &Client, verb: &Verb) -> Result<CtlOutput, Failure> {
    match verb {
        Verb::List => list_orphans(client),
        Verb::Show { name } => show_orphan_transactions(client, name),
        Verb::Export { name, dest } => export_state_before_cut(client, name, dest),
    }
}

/// The files that all answering nodes have set aside, and why the other nodes could not be asked.
fn fetch_all_orphans(client: &Client) -> Result<(Vec<OrphanFileOnNode>, Vec<String>), Failure> {
    let mut orphans = Vec::new();
    let mut troubles = Vec::new();
    for row in &client.status()?.nodes {
        let address = &row.addresses.peer;
        let own = client.only(address);
        match own.look(Ask::ListFiles(ListFiles { orphans: true, ..ListFiles::default() })) {
            Ok(reply) => orphans.extend(reply.files.into_iter().map(|file| OrphanFileOnNode {
                node_name: row.name.clone(),
                node_address: address.clone(),
                file_path: file.name,
                length_bytes: file.len,
                header: None,
            })),
            Err(failure) => troubles.push(format!("{}: {failure}", row.name)),
        }
    }
    Ok((orphans, troubles))
}

impl OrphanFileOnNode {
    fn file_name(&self) -> &str {
        self.file_path.trim_prefix(ORPHANS_DIRECTORY)
    }

    fn is_forked_file(&self) -> bool {
        self.file_name().contains(&format!("-{FORKED}-"))
    }

    fn fetch_bytes(&self, client: &Client, offset: u64, len: u32) -> Result<Vec<u8>, Failure> {
        let read = Ask::ReadFile(ReadFile { file: 0, offset, len, orphan: self.file_path.clone() });
        Ok(client.only(&self.node_address).look(read)?.data.into())
    }

    fn with_header(mut self, client: &Client) -> Result<OrphanFileOnNode, Failure> {
        if self.file_path.ends_with(".orphan") && self.length_bytes > 0 {
            self.header =
                OrphanFileHeader::parse(&self.fetch_bytes(client, 0, HEADER_BYTES_MAX)?);
        }
        Ok(self)
    }

    fn bytes_from(&self, client: &Client, start: u64) -> Result<Vec<u8>, Failure> {
        let mut bytes = Vec::new();
        while start + (bytes.len() as u64) < self.length_bytes {
            let offset = start + bytes.len() as u64;
            bytes.extend(self.fetch_bytes(client, offset, READ_REQUEST_BYTES)?);
        }
        Ok(bytes)
    }

    fn set_aside_wall_us(&self) -> Option<u64> {
        let in_name = || {
            let last = self.file_path.rsplit('-').next()?.parse().ok()?;
            Some(last).filter(|number| *number >= TIMESTAMP_US_MIN)
        };
        self.header.as_ref().map(|cut| cut.cut_time_us).or_else(in_name)
    }

    fn describe_content(&self) -> String {
        let kept = self.file_name();
        match &self.header {
            Some(cut) => format!(
                "seq {} to {} of generation {}, cut off for {}",
                cut.after.0 + 1,
                cut.last_orphaned_seq,
                cut.generation,
                cut.new_master_name
            ),
            None if is_unaccounted(&self.file_path) => {
                "a whole data file, which may have acknowledged commits that the cluster lacks"
                    .to_owned()
            }
            None if self.is_forked_file() => {
                "a whole data file, with the commits that the node took alone".to_owned()
            }
            None if kept.starts_with("rot-") => {
                "damaged blocks as they were before the repair".to_owned()
            }
            None if kept.contains("-torn-at-") => {
                "an incomplete transaction at the end of a file".to_owned()
            }
            None if kept.contains("-damaged-at-") => {
                "the rest of a damaged file, which may have acknowledged commits".to_owned()
            }
            None if kept.contains("-damaged-") => "a damaged file".to_owned(),
            None => "a file that was replaced by another one".to_owned(),
        }
    }
}

fn list_orphans(client: &Client) -> Result<CtlOutput, Failure> {
    let (orphans, troubles) = fetch_all_orphans(client)?;
    let orphans: Vec<OrphanFileOnNode> =
        orphans.into_iter().map(|orphan| orphan.with_header(client)).collect::<Result<_, _>>()?;
    let time = |orphan: &OrphanFileOnNode| orphan.set_aside_wall_us().and_then(exact_rfc3339);
    let mut table = borderless_table(["NODE", "NAME", "BYTES", "KEPT", "WHAT"]);
    for orphan in &orphans {
        let name = orphan.file_name().to_owned();
        let kept = time(orphan).unwrap_or_default();
        let bytes = orphan.length_bytes.to_string();
        table.add_row([orphan.node_name.clone(), name, bytes, kept, orphan.describe_content()]);
    }
    let mut text = if orphans.is_empty() {
        "no orphans: no node has cut off or replaced any data".to_owned()
    } else {
        table.trim_fmt()
    };
    text.extend(troubles.iter().map(|trouble| format!("\n{trouble}")));
    let row = |orphan: &OrphanFileOnNode| {
        json!({
            "node": orphan.node_name, "name": orphan.file_name(), "bytes": orphan.length_bytes, "kept_at": time(orphan),
            "what": orphan.describe_content(),
        })
    };
    let json =
        json!({"orphans": orphans.iter().map(row).collect::<Vec<_>>(), "unreachable": troubles});
    Ok(CtlOutput { text, json, exit_code: u8::from(!troubles.is_empty()) })
}

/// The file with this name, with its header. If several nodes have it, their copies are equal.
fn find(client: &Client, name: &str) -> Result<OrphanFileOnNode, Failure> {
    let wanted = name.trim_prefix(ORPHANS_DIRECTORY);
    let (orphans, troubles) = fetch_all_orphans(client)?;
    let Some(orphan) = orphans.into_iter().find(|orphan| orphan.file_name() == wanted) else {
        let unreachable = String::from_iter(troubles.iter().map(|trouble| format!("\n{trouble}")));
        let next = next_step::ctl("orphans list", "To see what they have");
        return Err(refused(format!("no node has {wanted}{unreachable}\n{next}")));
    };
    orphan.with_header(client)
}

/// Fails unless the file has transactions that were cut off.
fn split_off_header(
    mut orphan: OrphanFileOnNode,
) -> Result<(OrphanFileOnNode, OrphanFileHeader), Failure> {
    let wanted = orphan.file_name().to_owned();
    match orphan.header.take() {
        Some(cut) => Ok((orphan, cut)),
        None if orphan.is_forked_file() => {
            let export = format!("orphans export {} orphan.durus", quoted(&wanted));
            Err(refused(next_step::ctl(
                export,
                format!("{wanted} is a whole data file. To get a copy"),
            )))
        }
        None => Err(Failure::Refused(format!(
            "{wanted} contains no transactions ({}): it is a file on {}, in its data directory under {}",
            orphan.describe_content(),
            orphan.node_name,
            orphan.file_path
        ))),
    }
}

fn show_orphan_transactions(client: &Client, name: &str) -> Result<CtlOutput, Failure> {
    let orphan = find(client, name)?;
    if is_unaccounted(&orphan.file_path) {
        return whole_file::show(client, &orphan);
    }
    let (orphan, cut) = split_off_header(orphan)?;
    let (text, rows) = describe_transactions(&orphan.bytes_from(client, cut.header_len)?);
    let json = json!({"node": orphan.node_name, "name": orphan.file_name(), "transactions": rows});
    Ok(CtlOutput { text: text.trim_end().to_owned(), json, exit_code: 0 })
}

/// A line and a JSON object for each transaction.
fn describe_transactions(bytes: &[u8]) -> (String, Vec<Value>) {
    let mut text = String::new();
    let mut rows = Vec::new();
    for transaction in split_transactions(bytes) {
        let parsed = transaction.and_then(|bytes| Ok((bytes, parse(bytes)?)));
        let (bytes, tx) = match parsed {
            Ok(parsed) => parsed,
            Err(why) => {
                let _ = writeln!(text, "followed by an incomplete or damaged transaction: {why}");
                break;
            }
        };
        let what = match tx.meta.kind {
            TransactionKind::EpochStart => "the start of an epoch",
            TransactionKind::Seal(_) => "a seal",
            TransactionKind::Commit => "a commit of",
        };
        let records = tx.records.iter().map(|at| (at.oid.0, at.record(bytes)));
        let objects = Vec::from_iter(
            records.map(|(oid, record)| (oid, class_name(record).unwrap_or_default())),
        );
        let time = exact_rfc3339(tx.meta.time_us).unwrap_or_default();
        let named: Vec<String> =
            objects.iter().map(|(oid, class)| format!("{oid} ({class})")).collect();
        let _ = writeln!(text, "seq {} of {time}: {what} {}", tx.meta.seq, named.join(", "));
        rows.push(json!({"seq": tx.meta.seq.0, "epoch": tx.meta.epoch.0, "time": time, "objects": objects}));
    }
    (text, rows)
}

fn export_state_before_cut(client: &Client, name: &str, dest: &Path) -> Result<CtlOutput, Failure> {
    // The nodes are tried one after the other, and a bad destination must not look like the fault of each.
    check_new_file_path(dest).map_err(refused)?;
    let orphan = find(client, name)?;
    if orphan.is_forked_file() || is_unaccounted(&orphan.file_path) {
        return export_whole_file(client, &orphan, dest);
    }
    let (orphan, cut) = split_off_header(orphan)?;
    let tail = orphan.bytes_from(client, cut.header_len)?;
    let mut troubles = Vec::new();
    // Every node that still has this generation has the same bytes before the cut.
    for row in &client.status()?.nodes {
        let source = OrphanedTailSource::new(client, &row.addresses.peer, &cut, &tail);
        let taken = source.map_err(ReplicaError::from).and_then(|source| {
            copy_source_to_file(&(Arc::new(Mutex::new(source)) as _), Options::default(), dest)
        });
        match taken {
            Ok(report) => {
                let file = quoted(&dest.display().to_string());
                let seq = cut.last_orphaned_seq;
                let compare = advise_comparison(&file);
                let text = format!(
                    "{file}: the database as {} had it at seq {seq}, {} bytes. {compare}",
                    orphan.node_name, report.len
                );
                let json = json!({"outcome": "done", "file": dest.display().to_string(), "seq": seq,
                    "bytes": report.len});
                return Ok(CtlOutput { text, json, exit_code: 0 });
            }
            Err(error) => troubles.push(format!("{}: {error}", row.name)),
        }
    }
    Err(Failure::Refused(format!(
        "no node still has generation {} up to the cut ({}); `packmaster ctl orphans show {}` lists the lost \
         transactions",
        cut.generation,
        troubles.join("; "),
        orphan.file_name()
    )))
}

fn export_whole_file(
    client: &Client,
    orphan: &OrphanFileOnNode,
    dest: &Path,
) -> Result<CtlOutput, Failure> {
    let file = quoted(&dest.display().to_string());
    let failed = |error: std::io::Error| refused(format!("cannot write {file}: {error}"));
    let unfinished = tempfile::NamedTempFile::new_in(dest.with_file_name(".")).map_err(failed)?;
    let mut bytes = 0;
    while bytes < orphan.length_bytes {
        let part = orphan.fetch_bytes(client, bytes, READ_REQUEST_BYTES)?;
        if part.is_empty() {
            return Err(refused(format!(
                "{} has become shorter while it was read",
                orphan.file_path
            )));
        }
        unfinished.as_file().write_all_at(&part, bytes).map_err(failed)?;
        bytes += part.len() as u64;
    }
    unfinished.as_file().sync_all().map_err(failed)?;
    unfinished.persist_noclobber(dest).map_err(|failure| failed(failure.error))?;
    packmaster_server::disk::durable::sync_tree(dest).map_err(failed)?;
    let compare = advise_comparison(&file);
    let text =
        format!("{file}: the database as {} had it, {bytes} bytes. {compare}", orphan.node_name);
    let json = json!({"outcome": "done", "file": dest.display().to_string(), "bytes": bytes});
    Ok(CtlOutput { text, json, exit_code: 0 }.changed(true))
}

fn advise_comparison(quoted_file: &str) -> String {
    let copy = next_step::ctl("backup today.durus", "To compare it with the present one");
    let diff = next_step::run(
        format!("packmaster shelf diff {quoted_file} today.durus --objects"),
        "Then",
    );
    format!("{copy}\n{diff}")
}

/// A node's file up to the cut, followed by the data that was cut off.
struct OrphanedTailSource {
    remote_source: RemoteSource,
    file: FileOffer,
    cut_offset: u64,
    tail: Vec<u8>,
}

impl OrphanedTailSource {
    fn new(client: &Client, address: &str, cut: &OrphanFileHeader, tail: &[u8]) -> Result<Self> {
        let mut remote_source = RemoteSource::connect_to_node(client, address)?;
        // The chain of the data that was cut off verifies the bytes before it, so no majority is needed.
        remote_source.allow_stale = true;
        let files = remote_source.files()?;
        let fits = |file: &FileOffer| {
            u64::from(file.id & !STALE_FILE) == cut.generation && file.len >= cut.after.1
        };
        let why = format!("does not have generation {} up to the cut", cut.generation);
        let file = files.into_iter().find(fits).ok_or(SourceError::Refused(why))?;
        Ok(OrphanedTailSource { remote_source, file, cut_offset: cut.after.1, tail: tail.to_vec() })
    }
}

impl Source for OrphanedTailSource {
    fn files(&mut self) -> Result<Vec<FileOffer>> {
        let identity = format!("{} and {} bytes", self.file.identity, self.tail.len());
        let len = self.cut_offset + self.tail.len() as u64;
        Ok(vec![FileOffer { identity, len, ..self.file.clone() }])
    }

    fn read(&mut self, file: u32, offset: u64, buf: &mut [u8], upto: u64) -> Result<()> {
        let before = self.cut_offset.saturating_sub(offset).min(buf.len() as u64) as usize;
        let (kept, cut_off) = buf.split_at_mut(before);
        if !kept.is_empty() {
            self.remote_source.read(file, offset, kept, upto.min(self.cut_offset))?;
        }
        if !cut_off.is_empty() {
            let at = (offset + before as u64 - self.cut_offset) as usize;
            cut_off.copy_from_slice(&self.tail[at..at + cut_off.len()]);
        }
        Ok(())
    }

    fn hashes(&mut self, _: u32, _: std::ops::Range<u64>, _: u64) -> Result<Option<Vec<Chain>>> {
        Ok(None)
    }

    fn wait(&mut self, _: Duration) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_says_where_the_transactions_were() {
        let head = b"packmaster orphan 1\ngeneration 2\nbase_hash 00\nafter epoch 3 seq 12 offset 4567 chain ab\n\
            to epoch 4 seq 14 offset 5000 chain cd\ncut_for epoch 5 of node 2\ncut_at_wall_us 1700000000000000\n\n\0\0";
        let cut = OrphanFileHeader::parse(head).expect("a header");
        assert_eq!((cut.generation, cut.after, cut.last_orphaned_seq), (2, (12, 4567), 14));
        assert_eq!(
            (cut.header_len as usize, cut.new_master_name.as_str()),
            (head.len() - 2, "epoch 5 of node 2")
        );
        assert!(OrphanFileHeader::parse(b"packmaster orphan 1\ngeneration 2\n\n").is_none());
        let orphan = |name: &str| OrphanFileOnNode {
            node_name: String::new(),
            node_address: String::new(),
            file_path: name.to_owned(),
            length_bytes: 0,
            header: None,
        };
        let torn = orphan("orphans/g00000001.durus-torn-at-99-1700000000000001");
        assert_eq!(torn.set_aside_wall_us(), Some(1_700_000_000_000_001));
        assert_eq!(orphan("orphans/g00000001-seq1-2-11112222.orphan").set_aside_wall_us(), None);
    }
}
