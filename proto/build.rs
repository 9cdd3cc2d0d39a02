//! Compiles the messages in this directory with protox: no protoc needed.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let here = ".";
    println!("cargo:rerun-if-changed={here}");
    let descriptors = protox::compile(
        ["control.proto", "replication.proto", "admin.proto", "proxy.proto", "entry.proto"],
        [here],
    )?;
    prost_build::Config::new()
        .bytes(["."])
        .btree_map(["."])
        // These are large and in every heartbeat, and a message needs as much memory as its largest kind.
        .boxed(".packmaster.control.PeerMessage.kind.beat")
        .boxed(".packmaster.control.Beat.report")
        .boxed(".packmaster.control.Beat.rot")
        .boxed(".packmaster.control.ArchiveReport.verification")
        .boxed(".packmaster.control.EnrolmentReport.twin")
        .boxed(".packmaster.control.Process.container")
        .boxed(".packmaster.control.Process.memory")
        .boxed(".packmaster.proxy.Ping.oversized_commit")
        .boxed(".packmaster.admin.ArchiveTurn.outrun")
        .boxed(".packmaster.admin.ArchiveTurn.stored")
        .boxed(".packmaster.admin.ArchiveTurn.refused_backup")
        .boxed(".packmaster.replication.Append.piece")
        .boxed(".packmaster.replication.AppendReply.incoming")
        .boxed(".packmaster.replication.AppendReply.bad_after")
        .compile_fds(descriptors)?;
    Ok(())
}
