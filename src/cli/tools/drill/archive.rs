//! Where the clusters of a drill keep their archives, and how up to date those archives are.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::shell::quoted;
use packmaster_core::control::{ARCHIVE_URL, check_setting};
use packmaster_server::archive::{ArchiveEncryptionKeys, open};

use super::check::Time;
use super::clients::now;
use super::site::DrillDeployment;
use crate::tools::stamp;

/// The setting `archive.every`.
pub const EVERY_S: u32 = 1;
/// An archive that is further behind than its interval plus 2 s is not up to date.
const BEHIND_MAX_S: f64 = EVERY_S as f64 + 2.0;
/// The status truncates times to milliseconds.
const ROUNDING_S: f64 = 0.001;
const POLL: Duration = Duration::from_millis(100);

/// Assigns an archive location to each cluster of a drill.
pub struct ArchiveLocations {
    /// A directory or S3 prefix that only this drill uses.
    root: String,
    /// The number of clusters so far. An archive belongs to one cluster, so each cluster gets a numbered location.
    clusters: u32,
}

impl ArchiveLocations {
    pub fn in_directory(home: &Path) -> ArchiveLocations {
        ArchiveLocations { root: home.join("archive").display().to_string(), clusters: 0 }
    }

    /// Checks the name and the `AWS_` variables, and sends no request.
    pub fn in_s3(given: &str) -> Result<ArchiveLocations> {
        let url = check_setting(ARCHIVE_URL, given).ok().flatten().unwrap_or_default();
        ensure!(
            url.starts_with("s3://"),
            "--archive needs s3://BUCKET/PREFIX. Without it, the archive is in the drill's directory"
        );
        let root = format!("{url}/drill-{}-{:08x}", stamp(), fastrand::u32(..));
        open(&root, true, ArchiveEncryptionKeys::default())?;
        Ok(ArchiveLocations { root, clusters: 0 })
    }

    /// The place in S3, if the drill may have written to it.
    pub fn left_behind(&self) -> Option<String> {
        (self.clusters > 0 && self.root.starts_with("s3://")).then(|| self.root.clone())
    }

    /// The location of the current cluster's archive, quoted for the shell.
    pub fn place(&self) -> String {
        quoted(&format!("{}/{}", self.root, self.clusters))
    }

    /// Configures an archive for the current cluster, and waits until the archive contains the database.
    pub fn begin(&mut self, site: &mut DrillDeployment) -> Result<()> {
        self.clusters += 1;
        if self.left_behind().is_none() {
            site.shell.type_line(&format!("mkdir -p {}", self.place()))?;
        }
        site.shell.type_line(&format!("packmaster ctl config set archive.every {EVERY_S}s"))?;
        site.shell.type_line(&format!("packmaster ctl config set archive.url {}", self.place()))?;
        wait_until_current(site, 0).map(drop)
    }
}

/// Waits until the archive is up to date and has all commits from before `wanted`. Returns the time up to which the
/// archive is complete, according to the status.
pub fn wait_until_current(site: &mut DrillDeployment, wanted: Time) -> Result<Time> {
    let mut wait = site.shell.wait("the archive to be up to date", POLL);
    loop {
        let request_time = now();
        let archive_of = |status: &Status| status.backups.archive.clone();
        let archive = site.wait_for("the status to show the archive", (0, ""), archive_of)?;
        if let Some(fault) = &archive.fault {
            bail!("the archive is incomplete: {fault}");
        }
        if let Some(gap) = &archive.gap {
            bail!("the archive has a gap {gap}");
        }
        let progress = match (archive.behind_seconds, archive.error) {
            (None, Some(error)) => bail!("the archive cannot be written: {error}"),
            (None, None) => "Nothing is written yet.".to_owned(),
            (Some(behind), error) => {
                let complete_until =
                    request_time.saturating_sub(((behind + ROUNDING_S) * 1e9) as Time);
                if behind <= BEHIND_MAX_S && complete_until >= wanted {
                    return Ok(complete_until);
                }
                format!("It is {behind:.1} s behind. {}", error.unwrap_or_default())
            }
        };
        wait.pause(&progress)?;
    }
}
