//! The environment file of a service, which has the keys for an archive in S3.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::client::units::SystemdUnit;

const FILE_HEADER_COMMENT: &str = "# Variables for the service, such as AWS_ACCESS_KEY_ID=... for an archive in S3.\n\
                    # After a change, run `packmaster service`.\n";

const SESSION_TOKEN_VARIABLES: [&str; 2] = ["AWS_SESSION_TOKEN", "AWS_TOKEN"];

/// The file's path: outside the data directory, so that a system service's user cannot make systemd read other files.
pub(super) fn environment_file_path(unit: &SystemdUnit) -> PathBuf {
    // A unit of a user is in CONFIG/systemd/user.
    let config = unit.user.as_ref().and_then(|_| unit.file.ancestors().nth(3));
    let directory = config.unwrap_or(Path::new("/etc")).join("packmaster");
    directory.join(Path::new(&unit.name).with_extension("env"))
}

/// Adds the variables `AWS_*` of this command, and keeps all others, except for the session token of a replaced key.
pub(super) fn save_aws_variables(file: &Path) -> Result<()> {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let present = std::fs::read_to_string(file).unwrap_or_else(|_| FILE_HEADER_COMMENT.to_owned());
    write_file_atomically(file, &merge_aws_variables(&present, variables), 0o600)
}

/// Adds the variables of the file `from` that the file `to` does not set.
pub(super) fn add_missing_variables(from: &Path, to: &Path) -> Result<()> {
    let read = |file: &Path| match std::fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        text => text.with_context(|| format!("cannot read {}", file.display())),
    };
    // systemd.exec(5): of two assignments, the later one counts.
    let text =
        format!("{}\n{}", read(from)?.trim_end(), read(to)?.replace(FILE_HEADER_COMMENT, ""));
    write_file_atomically(to, &text, 0o600)
}

fn merge_aws_variables(present: &str, variables: impl Iterator<Item = (String, String)>) -> String {
    let mut lines = Vec::from_iter(present.lines().map(str::to_owned));
    let variables = Vec::from_iter(
        variables.filter(|(name, value)| name.starts_with("AWS_") && !value.contains('\n')),
    );
    // A session token is valid only with its own key. If the new key has one, it is added below.
    if variables.iter().any(|(name, _)| name == "AWS_ACCESS_KEY_ID") {
        lines.retain(|line| {
            !SESSION_TOKEN_VARIABLES.iter().any(|name| is_assignment_to(line, name))
        });
    }
    for (name, value) in variables {
        // systemd.exec(5): in double quotes, a backslash protects these characters.
        let escape = |c: char| "\"\\`$".contains(c).then_some('\\').into_iter().chain([c]);
        let line = format!("{name}=\"{}\"", String::from_iter(value.chars().flat_map(escape)));
        match lines.iter_mut().rfind(|old| is_assignment_to(old, &name)) {
            Some(old) => *old = line,
            None => lines.push(line),
        }
    }
    lines.join("\n") + "\n"
}

fn is_assignment_to(line: &str, name: &str) -> bool {
    line.split_once('=').is_some_and(|(left, _)| left.trim() == name)
}

/// The files that variables name, such as `AWS_CA_BUNDLE`.
pub(super) fn paths_named_by_variables(file: &Path) -> Vec<PathBuf> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let values = text.lines().filter_map(|line| Some(line.split_once('=')?.1));
    let paths = values.map(|value| PathBuf::from(value.trim().trim_matches(['"', '\''])));
    paths.filter(|path| path.is_absolute() && path.exists()).collect()
}

/// Replaces the file atomically, so that a power cut leaves no partial unit. A file that would not change is left
/// alone, since the disk may be full.
pub(super) fn write_file_atomically(file: &Path, text: &str, mode: u32) -> Result<()> {
    let is_alike =
        |meta: std::fs::Metadata| meta.is_file() && meta.permissions().mode() & 0o7777 == mode;
    if file.symlink_metadata().is_ok_and(is_alike)
        && std::fs::read(file).is_ok_and(|present| present == text.as_bytes())
    {
        return Ok(());
    }
    let write = || {
        let directory = file.parent().unwrap_or(Path::new("/"));
        if !directory.exists() {
            std::fs::create_dir_all(directory)?;
            // Whatever the umask, the service's user must be able to find the unit.
            std::fs::set_permissions(directory, PermissionsExt::from_mode(0o755))?;
        }
        let mut new = tempfile::NamedTempFile::new_in(directory)?;
        new.as_file().set_permissions(PermissionsExt::from_mode(mode))?;
        new.write_all(text.as_bytes())?;
        new.as_file().sync_all()?;
        new.persist(file)?;
        packmaster_server::disk::private::sync_dir(directory)
    };
    write().with_context(|| format!("cannot write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_token_goes_with_its_key() {
        let present = "AWS_ACCESS_KEY_ID=\"old\"\nAWS_SESSION_TOKEN=\"old\"\n";
        let with = |names: &[&str]| {
            merge_aws_variables(
                present,
                names.iter().map(|name| ((*name).to_owned(), "new".to_owned())),
            )
        };
        assert_eq!(with(&[]), present);
        assert_eq!(with(&["AWS_ACCESS_KEY_ID"]), "AWS_ACCESS_KEY_ID=\"new\"\n");
        assert_eq!(
            with(&["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"]),
            present.replace("old", "new")
        );
    }

    #[test]
    fn new_variables_are_quoted_and_replace_only_their_own_lines() {
        let given = [("AWS_SECRET_ACCESS_KEY", "a\"$b\\"), ("AWS_REGION", "eu"), ("HOME", "/root")];
        let given = given.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(
            merge_aws_variables("# mine\r\nAWS_REGION = us\nHTTPS_PROXY=p", given),
            "# mine\nAWS_REGION=\"eu\"\nHTTPS_PROXY=p\nAWS_SECRET_ACCESS_KEY=\"a\\\"\\$b\\\\\"\n"
        );
    }
}
