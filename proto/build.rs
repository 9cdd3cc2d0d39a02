//! Compiles the messages in this directory with protox: no protoc needed.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write;
use std::path::Path;
use std::{env, fs};

use protox::prost_reflect::{DescriptorPool, Kind, MessageDescriptor};

fn main() -> Result<(), Box<dyn Error>> {
    let here = ".";
    println!("cargo:rerun-if-changed={here}");
    let descriptors = protox::compile(
        ["control.proto", "replication.proto", "admin.proto", "proxy.proto", "entry.proto"],
        [here],
    )?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    let beat = pool.get_message_by_name("packmaster.control.Beat").ok_or("there is no Beat")?;
    let mut walks = String::new();
    write_walks(&beat, &mut BTreeSet::new(), &mut walks)?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("numbers.rs"), walks)?;
    prost_build::Config::new()
        .bytes(["."])
        .btree_map(["."])
        // These are large and in every heartbeat, and a message needs as much memory as its largest kind.
        .boxed(".packmaster.control.PeerMessage.kind.beat")
        .boxed(".packmaster.control.Beat.report")
        .boxed(".packmaster.control.Beat.rot")
        .boxed(".packmaster.control.ArchiveReport.verification")
        .boxed(".packmaster.control.Process.container")
        .boxed(".packmaster.control.Process.memory")
        .boxed(".packmaster.control.Process.exposure")
        .boxed(".packmaster.proxy.Ping.oversized_commit")
        .boxed(".packmaster.proxy.Ping.seen")
        .boxed(".packmaster.proxy.Ping.slow_commit")
        .boxed(".packmaster.control.CommitLatency.slow_commit")
        .boxed(".packmaster.control.RestoreSource.upload_end")
        .boxed(".packmaster.admin.ArchiveTurn.foreign_end")
        .boxed(".packmaster.admin.AdminReply.list_lag")
        .boxed(".packmaster.admin.ArchiveTurn.outrun")
        .boxed(".packmaster.admin.ArchiveTurn.report")
        .boxed(".packmaster.admin.ArchiveTurn.stored")
        .boxed(".packmaster.admin.ArchiveTurn.backup_attempts")
        .boxed(".packmaster.admin.ArchiveTurn.refused_backup")
        .boxed(".packmaster.replication.Append.piece")
        .boxed(".packmaster.replication.AppendReply.incoming")
        .boxed(".packmaster.replication.AppendReply.bad_after")
        .compile_fds(descriptors)?;
    Ok(())
}

/// Implements `numbers::Numbers` for the message, and for those in it that are not `done` yet.
fn write_walks(
    message: &MessageDescriptor,
    done: &mut BTreeSet<String>,
    code: &mut String,
) -> Result<(), Box<dyn Error>> {
    if !done.insert(message.full_name().to_owned()) {
        return Ok(());
    }
    let mut calls = String::new();
    for field in message.fields() {
        let has_numbers = match field.kind() {
            Kind::Message(inner) => {
                write_walks(&inner, done, code)?;
                true
            }
            Kind::Uint64 | Kind::Uint32 | Kind::Int64 | Kind::Sint64 => !field.is_list(),
            _ => false,
        };
        if has_numbers {
            let name = field.name();
            writeln!(calls, "self.{name}.visit_numbers({name:?}, _visit);")?;
        }
    }
    if !message.is_map_entry() {
        let path = message.full_name().replacen("packmaster", "crate", 1).replace('.', "::");
        let parameters = "&mut self, _: &str, _visit: &mut impl FnMut(&str, Number<'_>)";
        writeln!(
            code,
            "impl Numbers for {path} {{ fn visit_numbers({parameters}) {{\n{calls}}} }}"
        )?;
    }
    Ok(())
}
