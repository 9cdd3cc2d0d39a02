//! Makes glibc's allocator give the memory of large commits and objects back.
//!
//! By default it learns to keep freed blocks of up to 32 MiB, for each thread (mallopt(3)). A few large objects would
//! so use up a small memory limit. Without unsafe code, only the environment at a program's start can change that.

use std::ffi::{CString, OsString};
use std::os::unix::ffi::OsStringExt;

use crate::config::memory::process_limit;

const MAP_THRESHOLD: &str = "MALLOC_MMAP_THRESHOLD_";
const TRIM_THRESHOLD: &str = "MALLOC_TRIM_THRESHOLD_";
const RESTARTED: &str = "PACKMASTER_ALLOCATOR_SET";
const KEPT_BLOCK_BYTES_DEFAULT: u64 = 32 << 20;

/// Executes this program again if its memory limit needs other settings. Call it before any thread starts.
pub fn restart_with_fitting_settings() {
    let Some(block_bytes) = process_limit().map(|memory| memory / 128) else { return };
    if block_bytes >= KEPT_BLOCK_BYTES_DEFAULT || std::env::var_os(MAP_THRESHOLD).is_some() {
        return;
    }
    // With file capabilities, the loader removes these variables at each start.
    if std::env::var_os(RESTARTED).is_some() {
        return;
    }
    let Ok(program) = std::env::current_exe() else { return };
    let c_string =
        |text: OsString| CString::new(text.into_vec()).expect("it has come from a C string");
    let settings =
        [(MAP_THRESHOLD, block_bytes), (TRIM_THRESHOLD, 2 * block_bytes), (RESTARTED, 1)];
    let variables = std::env::vars_os()
        .chain(settings.map(|(name, bytes)| (name.into(), bytes.to_string().into())));
    let environment = variables.map(|(name, value)| c_string([name, value].join("=".as_ref())));
    let arguments = Vec::from_iter(std::env::args_os().map(c_string));
    // If this fails, the process continues with the default settings.
    let _ =
        nix::unistd::execve(&c_string(program.into()), &arguments, &Vec::from_iter(environment));
}
