//! The environment file of a service, which has the keys for an archive in S3. It is the user's: packmaster creates it
//! if it is missing, and never changes or deletes it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use packmaster_server::archive::AwsVariables;
use packmaster_server::{errln, text};

use crate::client::units::SystemdUnit;
use crate::tools::setup::quoted_path;

const NEW_FILE: &str = "# Variables for the service, such as AWS_ACCESS_KEY_ID=... for an archive in S3.\n\
                    # After a change, run `packmaster service`.\n";

/// The file's path: outside the data directory, so that a system service's user cannot make systemd read other files.
pub(super) fn environment_file_path(unit: &SystemdUnit) -> PathBuf {
    // A unit of a user is in CONFIG/systemd/user.
    let config = unit.user.as_ref().and_then(|_| unit.file.ancestors().nth(3));
    let directory = config.unwrap_or(Path::new("/etc")).join("packmaster");
    directory.join(Path::new(&unit.name).with_extension("env"))
}

/// Leaves anything at this path as it is, also a link that leads nowhere.
pub(super) fn create_if_missing(file: &Path) -> Result<()> {
    if file.symlink_metadata().is_ok() { Ok(()) } else { super::write_file(file, NEW_FILE, 0o600) }
}

/// systemd silently ignores a whole file for one value that is not UTF-8, and a line for anything before the name. A
/// node would then start without its keys, or turn to Amazon for lack of `AWS_ENDPOINT`.
pub(super) fn check_systemd_reads_all(file: &Path) -> Result<()> {
    let bytes = match std::fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) => bail!("cannot read {}: {error}", file.display()),
    };
    for (line, number) in bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).zip(1..) {
        let name = str::from_utf8(line).map(|line| line.split_once('=').unzip().0);
        let advice = match name {
            _ if line.starts_with(b"#") || line.starts_with(b";") => continue,
            Err(_) => "Save the file as UTF-8, without a byte order mark",
            Ok(Some(name)) if name.contains("AWS_") && !name.starts_with("AWS_") => {
                "Remove what precedes the name, such as `export` or a byte order mark"
            }
            Ok(_) => continue,
        };
        bail!(
            "systemd cannot use line {number} of {}. {advice}, and repeat the command",
            file.display()
        );
    }
    Ok(())
}

/// The variables that the file sets. Empty if this user may not read it.
fn variables_in(file: &Path) -> BTreeMap<String, String> {
    let text = text::decode(&std::fs::read(file).unwrap_or_default()).text;
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let unquoted = |value: &str| value.trim().trim_matches(['"', '\'']).to_owned();
    let assignments = lines.filter_map(|line| line.split_once('='));
    assignments.map(|(name, value)| (name.trim().to_owned(), unquoted(value))).collect()
}

/// The files that variables name, such as `AWS_CA_BUNDLE`.
pub(super) fn paths_named_by_variables(file: &Path) -> Vec<PathBuf> {
    let paths = variables_in(file).into_values().map(PathBuf::from);
    paths.filter(|path| path.is_absolute() && path.exists()).collect()
}

/// Says where the keys go, if the node's archive is in S3 and the file has none. Otherwise a slave would show that only
/// when it becomes the archiver.
pub(super) fn ask_for_missing_keys(unit: &SystemdUnit) {
    let file = environment_file_path(unit);
    let url = super::text::archive_url(&unit.node_dir);
    if url.is_some_and(|url| url.starts_with("s3://")) && !has_keys(&file) {
        errln!(
            "warning: the archive is in S3, and {} has no keys. Unless this host has a role at Amazon, put \
             AWS_ACCESS_KEY_ID=... and AWS_SECRET_ACCESS_KEY=... into that file, and run: {}",
            file.display(),
            unit.service_command_line(&quoted_path(unit.node_dir.path()))
        );
    }
}

fn has_keys(file: &Path) -> bool {
    AwsVariables::from_iter(variables_in(file)).has_keys()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    fn only_a_missing_file_is_written() {
        let top = tempfile::tempdir().unwrap();
        let [file, link] = ["etc/n1.env", "etc/n2.env"].map(|name| top.path().join(name));
        create_if_missing(&file).unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);

        fs::write(&file, b"# caf\xe9\nA=b").unwrap();
        symlink("unmounted/keys", &link).unwrap();
        create_if_missing(&file).and(create_if_missing(&link)).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"# caf\xe9\nA=b");
        assert!(link.is_symlink());
    }

    #[test]
    fn what_systemd_would_ignore_is_refused_without_quoting_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let check = |bytes: &[u8]| {
            fs::write(&file, bytes).unwrap();
            check_systemd_reads_all(file.path()).map_err(|error| error.to_string())
        };
        assert_eq!(check(b"\xef\xbb\xbf# keys\r\n # caf\xe9\r\n AWS_A = b\r\n"), Ok(()));
        let wrong: [&[u8]; 4] =
            [b"\xef\xbb\xbfAWS_A=hidden", b"export AWS_A=hidden", b"A=hidden\xe9", b"\xff\xfe#\0"];
        for bytes in wrong {
            let why = check(bytes).unwrap_err();
            assert!(why.contains("line 1 of") && !why.contains("hidden"), "{why}");
        }
    }

    #[test]
    fn variables_count_beside_a_comment_in_latin_1() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let others = b"# caf\xe9\r\n#A=/usr\r\nAWS_CA_BUNDLE = \"/etc\"\r\nAWS_ACCESS_KEY_ID=a\r\n";
        for (secret, is_complete) in [("", false), ("b", true)] {
            let line = format!("AWS_SECRET_ACCESS_KEY={secret}");
            fs::write(&file, [others, line.as_bytes()].concat()).unwrap();
            assert_eq!(has_keys(file.path()), is_complete);
            assert_eq!(paths_named_by_variables(file.path()), [Path::new("/etc")]);
        }
    }
}
