//! `packmaster shelf serve`: a read-only Durus server for a file, as it is or as it was at an earlier point in time.
//!
//! Ordinary clients can read an earlier state beside the live server. Everything they read is from one point in time
//! and never changes, so nothing is ever invalidated. The answer to a commit is a conflict, which tells the client that
//! nothing was stored.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::{Context, Result};
use bytes::{BufMut, BytesMut};
use packmaster_core::durus::wire::{
    Command, INVALID, KEY_ERROR, OKAY, PROTOCOL_VERSION, put_record_header,
};
use packmaster_core::durus::{Limits, wire};
use packmaster_core::pack::layout::ObjectLocations;
use packmaster_core::types::Oid;
use packmaster_server::net::bind::resolve_client_port;
use packmaster_server::system::lock;
use packmaster_server::{errln, outln};

use super::past::{self, PointInTime};

const READ_BUFFER_BYTES: usize = 64 << 10;
/// A long answer is sent in pieces of about this length.
const SEND_CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    file: PathBuf,
    #[command(flatten)]
    at: PointInTime,
    /// HOST:PORT for Durus clients
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:2999")]
    listen: String,
}

/// What all clients share.
struct ServerState {
    object_locations: Mutex<ObjectLocations>,
    /// Oids for new objects of clients, which are never stored.
    next_oid: AtomicU64,
    has_logged_commit_refusal: AtomicBool,
}

pub fn serve_file_read_only(args: &Args) -> Result<()> {
    let listener = resolve_client_port(&args.listen)
        .and_then(TcpListener::bind)
        .with_context(|| format!("cannot listen on {}", args.listen))?;
    let objects = past::locate_objects_as_of(&args.file, &args.at)?;
    announce_and_serve(&listener, objects, &args.file.display().to_string())
}

/// Reports what is served and where, and serves it until the process exits.
pub fn announce_and_serve(
    listener: &TcpListener,
    objects: ObjectLocations,
    whose: &str,
) -> Result<()> {
    let what = past::describe(&objects);
    let address = listener.local_addr()?;
    outln!("{whose} as of {what}, read-only, at {address}");
    accept_clients(listener, objects)
}

fn accept_clients(listener: &TcpListener, objects: ObjectLocations) -> Result<()> {
    let next_oid = objects.oids().last().map_or(0, |oid| oid.0 + 1).into();
    let has_logged_commit_refusal = AtomicBool::new(false);
    let object_locations = Mutex::new(objects);
    let served = Arc::new(ServerState { object_locations, next_oid, has_logged_commit_refusal });
    loop {
        let (stream, from) = listener.accept().context("accept a client")?;
        let served = served.clone();
        let serving = thread::Builder::new().name("client".to_owned()).spawn(move || {
            if let Err(error) = serve_client_connection(&served, stream) {
                errln!("lost the client at {from}: {error}");
            }
        });
        if let Err(error) = serving {
            errln!("too many clients: {error}");
        }
    }
}

fn serve_client_connection(served: &ServerState, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let limits = Limits::default();
    let broken = |reason: packmaster_core::durus::CloseReason| io::Error::other(reason.to_string());
    let mut input = BytesMut::new();
    let mut output = BytesMut::new();
    let mut read = vec![0; READ_BUFFER_BYTES];
    let mut is_committing = false;
    loop {
        if is_committing {
            if let Some(data) = wire::take_commit_data(&mut input, &limits).map_err(broken)? {
                is_committing = false;
                if !data.is_empty() {
                    output.put_u8(INVALID);
                    if !served.has_logged_commit_refusal.swap(true, Ordering::Relaxed) {
                        errln!(
                            "a client tried to commit and was answered with a conflict: this server is read-only"
                        );
                    }
                }
                continue;
            }
        } else if let Some(command) = wire::take_command(&mut input, &limits).map_err(broken)? {
            match command {
                Command::Version(version) => {
                    output.put_u32(PROTOCOL_VERSION);
                    if version != PROTOCOL_VERSION {
                        return stream.write_all(&output);
                    }
                }
                Command::NewOids(count) => {
                    let first = served.next_oid.fetch_add(count.into(), Ordering::Relaxed);
                    (first..first + u64::from(count)).for_each(|oid| output.put_u64(oid));
                }
                Command::Load(oid) => write_load_reply(served, oid, &mut output)?,
                Command::Bulk(oids) => {
                    for oid in oids {
                        write_load_reply(served, oid, &mut output)?;
                        if output.len() >= SEND_CHUNK_BYTES {
                            stream.write_all(&output.split())?;
                        }
                    }
                }
                // Nothing has changed.
                Command::Sync => output.put_u32(0),
                Command::Commit => {
                    output.put_u32(0);
                    is_committing = true;
                }
                Command::Pack => output.put_u8(OKAY),
                Command::Quit | Command::Goodbye => return Ok(()),
            }
            continue;
        }
        stream.write_all(&output.split())?;
        match stream.read(&mut read)? {
            0 => return Ok(()),
            len => input.extend_from_slice(&read[..len]),
        }
    }
}

fn write_load_reply(served: &ServerState, oid: Oid, output: &mut BytesMut) -> io::Result<()> {
    let mut objects = lock(&served.object_locations);
    match objects.record(oid).map_err(|error| io::Error::other(error.to_string()))? {
        Some(record) => {
            put_record_header(output, record);
            output.put_slice(record);
        }
        None => output.put_u8(KEY_ERROR),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf::testing::commit;
    use packmaster_core::shelf::{Moment, Shelf};
    use packmaster_core::storage::mem::MemDisk;
    use packmaster_core::types::Seq;

    use super::*;
    use crate::client::durus::{CommitAnswer, DurusClient, text_object_record};

    #[test]
    fn clients_read_an_earlier_state_and_cannot_change_it() {
        let disk = MemDisk::new();
        let mut shelf = Shelf::create(&disk, "f").unwrap();
        commit(&mut shelf, &[(0, b"root", &[1]), (1, b"as it was", &[])]);
        commit(&mut shelf, &[(1, b"as it is", &[]), (2, b"new", &[])]);
        let then = Some(Moment::Seq(Seq(1)));
        let objects = ObjectLocations::of(shelf.file(), then, &mut |_, _| {}).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        thread::spawn(move || accept_clients(&listener, objects));
        let mut client = DurusClient::connect(&address).unwrap();
        assert_eq!(client.load(1).unwrap().into_record().map(<[u8]>::len), Some(12 + 9));
        assert_eq!(client.load(2).unwrap().into_record(), None);
        assert_eq!(client.allocate_oids(2).unwrap(), [2, 3]);
        assert_eq!(
            client.commit(&[(1, text_object_record(1, 3, &[]))]).unwrap(),
            CommitAnswer::Conflict
        );
        assert_eq!(client.load(1).unwrap().into_record().map(<[u8]>::len), Some(12 + 9));
        assert!(client.sync_invalidations().unwrap().is_empty());
    }
}
