//! `packmaster serve --restore`: takes a state from an archive as the file that a new cluster begins with. The archive is
//! only read.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use packmaster_core::admin::shell::quoted;
use packmaster_core::replica::{Options, Replica, note_name};
use packmaster_server::disk::HashBehind;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::system::lock;
use packmaster_server::{errln, outln};

use crate::tools::archive::{self, IdentityOption, Reader, RestoreError, UpTo, Wish};
use crate::tools::destination::check_file;
use crate::tools::last::Last;
use crate::tools::shelf::past::At;
use crate::tools::{command_replacing, open_read_only, place, progress};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("of_archive").args(["at_seq", "at_time", "identity", "up_to"]).multiple(true).requires("restore"))]
pub(super) struct Restore {
    /// Begin a new cluster with the newest state of this archive, or with that of --at-time. It is written to --file, which is
    /// named after the archive by default
    #[arg(long, value_name = "DIR-OR-URL", conflicts_with_all = ["readonly", "stop"])]
    restore: Option<String>,
    #[command(flatten)]
    at: At,
    /// Take the file in this folder of the archive, and end it with this object
    #[arg(long, value_name = "FOLDER[/OBJECT]")]
    up_to: Option<UpTo>,
    #[command(flatten)]
    identity: IdentityOption,
}

impl Restore {
    fn place(&self) -> Option<&str> {
        self.restore.as_deref().map(|place| place.strip_prefix("archive:").unwrap_or(place))
    }

    /// None without `--restore`.
    pub fn default_file(&self) -> Option<PathBuf> {
        let name = self
            .place()?
            .trim_end_matches('/')
            .rsplit('/')
            .next()
            .filter(|name| !name.is_empty() && !name.starts_with('.'));
        Some(format!("{}.durus", name.unwrap_or("restored")).into())
    }

    /// A node that has begun may have newer commits, and may have begun with another moment.
    pub fn refuse_again(&self, data: &Path, file: &Path) -> Result<()> {
        let again = command_replacing(
            &["--restore", "--at-seq", "--at-time", "--up-to", "--identity", "--file"],
            &format!("--file {}", super::word(file)),
        );
        ensure!(
            self.restore.is_none(),
            "nothing is restored, since {} has a node already. For another one, name another --file. To start that one: {again}",
            data.display()
        );
        Ok(())
    }

    /// Does nothing without `--restore`.
    pub fn write(&self, file: &Path) -> Result<()> {
        let Some(archive) = self.place() else { return Ok(()) };
        check_file(file)?;
        ensure!(
            file.symlink_metadata().is_err(),
            "{} exists: name a new file with --file, or leave out --restore to serve this one",
            file.display()
        );
        let (directory, name) = place(file)?;
        let wish = Wish { moment: self.at.moment(), up_to: self.up_to.clone(), with_older: false };
        let reader =
            Reader::new(archive::open(archive, false, self.identity.keys()?)?, archive, wish);
        let disk = Arc::new(PosixDisk::new(directory).for_copies().writing_behind());
        let mut replica = Replica::new(
            disk,
            name,
            Options { until: self.at.moment(), ..Options::default() },
            progress(),
        )
        .hashed_by(HashBehind::start);
        match archive::restore(&reader, &mut replica, &mut |why| errln!("packmaster serve: {why}"))
        {
            Ok(_) => drop(replica),
            Err(RestoreError::Other(error)) => return Err(anyhow!("{error}")),
            Err(RestoreError::Lacks { whole: None, .. }) => bail!(
                "nothing was restored. To see what can be:\nnext: packmaster archive list {}",
                quoted(archive)
            ),
            Err(RestoreError::Lacks { whole: Some(whole), .. }) => {
                let command =
                    command_replacing(&["--at-seq", "--at-time", "--up-to"], &whole.options());
                bail!(
                    "nothing was restored. The newest whole state before that is {whole}. To take it:\nnext: {command}"
                )
            }
        }
        // Nobody keeps this file up to date.
        let _ = std::fs::remove_file(directory.join(note_name(name)));
        lock(&reader).remark().iter().for_each(|remark| errln!("packmaster serve: {remark}"));
        let restored = open_read_only(file)?;
        let last = Last::read(restored.len()?, |offset, buf| restored.read_at(offset, buf))?;
        let state = last.map(|last| {
            format!(
                ", up to seq {} of {}",
                last.seq,
                packmaster_core::admin::rfc3339(last.time_us).unwrap_or_default()
            )
        });
        outln!(
            "Restored {}{}. The new cluster has the default settings, and no archive.",
            file.display(),
            state.unwrap_or_default()
        );
        Ok(())
    }
}
