//! Tells a user who lacks a permission how to repeat the command with `sudo`.
//!
//! A refusal reaches the user as text, through many kinds of errors. So the place that sees the cause notes it here,
//! and the program prints the advice when it exits with a failure.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;

use packmaster_core::admin::render::shell::quoted;
use rustix::process::geteuid;

use crate::own_command::partition_arguments;
use crate::system::{Account, lock};

const ROOT_UID: u32 = 0;

/// The id of a user who has the first permission that this process has lacked.
static NEEDED_UID: Mutex<Option<u32>> = Mutex::new(None);

/// Notes that the command needs a permission that root has.
pub fn note_needs_root() {
    lock(&NEEDED_UID).get_or_insert(ROOT_UID);
}

/// Notes that the command needs root, if `error` is a lack of permission.
pub fn note_if_denied(error: &io::Error) {
    if error.kind() == io::ErrorKind::PermissionDenied {
        note_needs_root();
    }
}

/// Notes that the command needs the rights of the owner of `path`. Root would leave files there that the owner cannot
/// use.
pub fn note_needs_owner_of(path: &Path) {
    lock(&NEEDED_UID).get_or_insert(path.metadata().map_or(ROOT_UID, |file| file.uid()));
}

/// Advises root in place of an owner, for a command that changes system services.
pub fn suggest_root_in_hint() {
    if let Some(user) = lock(&NEEDED_UID).as_mut() {
        *user = ROOT_UID;
    }
}

/// The program's name for a line that begins with `sudo`, which searches only a few directories.
pub fn program_path_for_sudo() -> String {
    match std::env::current_exe() {
        Ok(path) if path != Path::new("/usr/bin/packmaster") => quoted(&path.to_string_lossy()),
        _ => "packmaster".to_owned(),
    }
}

/// The advice for a command that has failed. None if no permission was lacking, or if `sudo` would not help.
pub fn sudo_hint() -> Option<String> {
    let permitted = (*lock(&NEEDED_UID))?;
    if geteuid().is_root() || geteuid().as_raw() == permitted {
        return None;
    }
    let as_user = match Account::lookup_by_uid(permitted) {
        Some(account) if permitted != ROOT_UID => format!("-u {} ", quoted(&account.name)),
        _ => String::new(),
    };
    let (program, arguments) = (program_path_for_sudo(), partition_arguments(&[]).1.join(" "));
    Some(format!("hint: this user lacks a permission. Run:\n  sudo {as_user}{program} {arguments}"))
}
