//! Where the clusters of a drill keep their archives, and how up to date those archives are.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::render::shell::quoted;
use packmaster_core::control::{ARCHIVE_URL, check_setting};
use packmaster_server::archive::{ArchiveEncryptionKeys, Patience, open};

use super::check::Time;
use super::clients::monotonic_now_ns;
use super::site::DrillDeployment;
use crate::tools::file_name_timestamp;

/// The setting `archive.every`.
pub const ARCHIVE_INTERVAL_S: u32 = 1;
/// An archive that is further behind than its interval plus 2 s is not up to date.
const ARCHIVE_LAG_MAX_S: f64 = ARCHIVE_INTERVAL_S as f64 + 2.0;
/// The status truncates times to milliseconds.
const STATUS_TIME_PRECISION_S: f64 = 0.001;
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Assigns an archive location to each cluster of a drill.
pub struct ArchiveLocations {
    /// A directory or S3 prefix that only this drill uses.
    root: String,
    /// The number of clusters so far. An archive belongs to one cluster, so each cluster gets a numbered location.
    cluster_count: u32,
}

impl ArchiveLocations {
    pub fn in_directory(home: &Path) -> ArchiveLocations {
        ArchiveLocations { root: home.join("archive").display().to_string(), cluster_count: 0 }
    }

    /// Checks the name and the `AWS_` variables, and sends no request.
    pub fn in_s3(given: &str) -> Result<ArchiveLocations> {
        let url = check_setting(ARCHIVE_URL, given).ok().flatten().unwrap_or_default();
        ensure!(
            url.starts_with("s3://"),
            "--archive needs s3://BUCKET/PREFIX. Without it, the archive is in the drill's directory"
        );
        let root = format!("{url}/drill-{}-{:08x}", file_name_timestamp(), fastrand::u32(..));
        open(&root, true, ArchiveEncryptionKeys::default(), Patience::NONE)?;
        Ok(ArchiveLocations { root, cluster_count: 0 })
    }

    /// The place in S3, if the drill may have written to it.
    pub fn used_s3_prefix(&self) -> Option<String> {
        (self.cluster_count > 0 && self.root.starts_with("s3://")).then(|| self.root.clone())
    }

    /// The location of the current cluster's archive, quoted for the shell.
    pub fn place(&self) -> String {
        quoted(&format!("{}/{}", self.root, self.cluster_count))
    }

    /// Configures an archive for the current cluster, and waits until the archive contains the database.
    pub fn enable_new_archive(&mut self, site: &mut DrillDeployment) -> Result<()> {
        self.cluster_count += 1;
        if self.used_s3_prefix().is_none() {
            site.runner.run_and_record_line(&format!("mkdir -p {}", self.place()))?;
        }
        let set = "packmaster ctl config set";
        site.runner.run_and_record_line(&format!("{set} archive.every {ARCHIVE_INTERVAL_S}s"))?;
        site.runner.run_and_record_line(&format!("{set} archive.url {}", self.place()))?;
        wait_until_archived(site, 0).map(drop)
    }
}

/// Waits until the archive is up to date and has all commits from before `wanted`. Returns the time up to which the
/// archive is complete, according to the status.
pub fn wait_until_archived(site: &mut DrillDeployment, wanted: Time) -> Result<Time> {
    let mut wait = site.runner.new_poll_timer("the archive to be up to date", STATUS_POLL_INTERVAL);
    loop {
        let request_time = monotonic_now_ns();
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
                    request_time.saturating_sub(((behind + STATUS_TIME_PRECISION_S) * 1e9) as Time);
                if behind <= ARCHIVE_LAG_MAX_S && complete_until >= wanted {
                    return Ok(complete_until);
                }
                format!("It is {behind:.1} s behind. {}", error.unwrap_or_default())
            }
        };
        wait.sleep_or_time_out(&progress)?;
    }
}
