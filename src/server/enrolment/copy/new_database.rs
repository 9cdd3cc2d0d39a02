//! Gives the directory of a single node an identity and a CA of its own.
//!
//! The directory becomes what it would be after an import of its current data file, and the next start forms a cluster
//! there. The order is a marker file that is removed last. Each step can be repeated, so a start after a crash does the
//! rest. A running node restarts when it sees the marker.

use std::ops::Range;
use std::path::Path;
use std::{fs, io};

use packmaster_core::admin::render::shell::quoted;
use packmaster_core::control::ARCHIVE;
use packmaster_core::datadir::files::is_dropped_from_copy;
use packmaster_core::storage::task::{CURRENT, FIRST};

use super::{paths, stored_state};
use crate::config::{PEER_PORT, RawConfig, RawListen, RawMember, host_and_port};
use crate::disk::durable;
use crate::disk::posix::DirLock;
use crate::disk::private::sync_dir;
use crate::enrolment::address::{
    HTTP_PLUS, LOOPBACK, NODE_PORTS, PEER_PORT_OFFSET, first_free_port, format_host_port,
};
use crate::enrolment::home::{
    EnrolmentDirectory, EnrolmentMetadata, file_error, replace_file, write_json,
};
use crate::enrolment::issuer::create_ca_and_first_cert;
use crate::enrolment::original::ImportedFileStamp;
use crate::enrolment::records::{self, Answer, CopyRecord, Records, new_database_order_path};
use crate::enrolment::{Result, commits, privacy, refuse};

/// The ports for clients that a copy tries. The guide's staging copy has the first one.
const COPY_PORTS: Range<u16> = 2980..NODE_PORTS.end;

pub fn order_new_database(home: &EnrolmentDirectory) -> Result<()> {
    if Records::read(home).is_new_database_ordered {
        return Ok(());
    }
    if let Err(why) = commits::check_current_file_is_whole(home) {
        let directory = home.path().display();
        return refuse(format!(
            "{directory} has no usable data file ({why:#}): make the copy again, while no pack runs"
        ));
    }
    durable::sync_tree(home.path()).map_err(|error| file_error(home.path(), error))?;
    replace_file(
        &new_database_order_path(home),
        "The next start makes this directory a database of its own.\n",
        0o644,
    )
}

/// Gives a stopped copy other ports if the clients of its original would reach it. A private one gets a socket in its
/// directory. Returns the option of `serve` that names its new address for clients.
pub fn leave_addresses_of(
    original: &EnrolmentDirectory,
    home: &EnrolmentDirectory,
    _lock: &DirLock,
) -> Result<Option<String>> {
    let client_addresses =
        |home: &EnrolmentDirectory| Some(home.read_node().ok()?.check().ok()?.listen.durus);
    let taken = client_addresses(original).unwrap_or_default();
    let present = client_addresses(home).unwrap_or_default();
    if present.iter().all(|own| !taken.contains(own)) {
        return Ok(None);
    }
    let addresses = |port: u16| {
        [0, PEER_PORT_OFFSET, HTTP_PLUS].map(|offset| format_host_port(LOOPBACK, port + offset))
    };
    let is_unused = |port: &u16| {
        !taken.iter().any(|address| address.to_string().ends_with(&format!(":{port}")))
    };
    let port = first_free_port(COPY_PORTS.filter(is_unused), |port| addresses(port).into());
    let mut raw = as_first_node(home.read_node()?)?;
    let member = &mut raw.member[0];
    [member.durus, member.peer, member.http] = addresses(port);
    raw.listen = RawListen::default();
    raw.listener.clear();
    let mut option = format!("--port {port}");
    if privacy::has_no_open_port(&present, &[]) {
        let socket = privacy::private_socket(home)?;
        option += &format!(" --address {} --umask 077", quoted(&socket));
        raw.member[0].durus = socket;
        raw.listen.unix = Some(privacy::private_permissions());
    }
    home.write_node(&raw)?;
    Ok(Some(option))
}

/// Carries out the order.
pub fn become_new_database(home: &EnrolmentDirectory, _lock: &DirLock) -> Result<()> {
    let records = Records::read(home);
    if let Some(former) = &records.former_place {
        paths::rewrite(home, former, true)?;
    }
    let raw = as_first_node(home.read_node()?)?;
    let settings = stored_state(home).map(|state| {
        let kept = state.settings().filter(|(name, _)| !name.starts_with(ARCHIVE));
        Vec::from_iter(kept.map(|(name, value)| (name.to_owned(), value.to_owned())))
    });
    home.change_note(|note| {
        *note = EnrolmentMetadata {
            is_private: true,
            original: note.original.take().map(|stamp| own_stamp(stamp, &records, home)),
            settings: settings.unwrap_or_else(|| note.settings.clone()),
            ..EnrolmentMetadata::default()
        }
    })?;
    let failed = |error| file_error(home.path(), error);
    rename_current_file_to_first(home.path()).map_err(failed)?;
    remove_dropped_entries(home.path(), home).map_err(failed)?;
    remove_dropped_entries(&home.tls(), home).map_err(failed)?;
    create_ca_and_first_cert(home, &raw.cluster, &raw.node)?;
    home.write_node(&raw)?;
    let record = CopyRecord { answer: Some(Answer::NewDatabase), ..CopyRecord::default() };
    write_json(&records::copy_record_path(home), &record)?;
    durable::remove_file(&new_database_order_path(home)).map_err(failed)
}

/// A copy that has run without an answer may still name the file of its original.
fn own_stamp(
    stamp: ImportedFileStamp,
    records: &Records,
    home: &EnrolmentDirectory,
) -> ImportedFileStamp {
    let has_file = |other: &EnrolmentDirectory| {
        other
            .metadata()
            .is_ok_and(|note| note.original.is_some_and(|theirs| theirs.path == stamp.path))
    };
    let is_shared = records.originals().iter().any(has_file);
    if is_shared { ImportedFileStamp::missing(&home.path().with_extension("durus")) } else { stamp }
}

/// The configuration of a node that has invited nobody.
fn as_first_node(raw: RawConfig) -> Result<RawConfig> {
    let config = raw.clone().check()?;
    let peer_port = host_and_port(&config.listen.peer).map_or(PEER_PORT, |(_, port)| port);
    let member = RawMember {
        id: 1,
        name: raw.node.clone(),
        durus: config.me().durus.clone(),
        peer: format_host_port(LOOPBACK, peer_port),
        http: config.listen.http.clone(),
        ..RawMember::default()
    };
    let listen = RawListen { peer: None, http: None, ..raw.listen };
    Ok(RawConfig { member: vec![member], listen, join: None, advertise: None, role: None, ..raw })
}

fn rename_current_file_to_first(directory: &Path) -> io::Result<()> {
    let link = directory.join(CURRENT);
    // Some programs copy a link as a file.
    let current = link
        .read_link()
        .map_or(link, |target| directory.join(target.file_name().unwrap_or_default()));
    if current.exists() { durable::rename(&current, &directory.join(FIRST)) } else { Ok(()) }
}

fn remove_dropped_entries(directory: &Path, home: &EnrolmentDirectory) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        if path
            .strip_prefix(home.path())
            .ok()
            .and_then(Path::to_str)
            .is_some_and(is_dropped_from_copy)
        {
            let remove =
                if entry.file_type()?.is_dir() { fs::remove_dir_all } else { fs::remove_file };
            remove(path)?;
        }
    }
    sync_dir(directory)
}
