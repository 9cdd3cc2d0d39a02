use std::assert_matches;
use std::cell::Cell;

use packmaster_core::storage::layer::DiskLayer;

use super::*;
use crate::config::EXAMPLE;
use crate::telemetry::testing::Lines;

#[derive(Debug)]
enum Fails {
    NoSpace(u64),
    Otherwise,
}

impl std::fmt::Display for Fails {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{self:?}")
    }
}

impl MaybeDiskFullError for Fails {
    fn space_needed(&self) -> Option<u64> {
        match self {
            Fails::NoSpace(needed) => Some(*needed),
            Fails::Otherwise => None,
        }
    }
}

fn config(dir: &std::path::Path) -> Config {
    let mut config = Config::parse(EXAMPLE, "example", &[]).unwrap();
    config.data = dir.to_path_buf();

    config
}

#[test]
fn only_a_full_disk_makes_the_start_wait() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let lines = Lines::default();
    let tries = Cell::new(0);
    let begin = || {
        tries.set(tries.get() + 1);
        match tries.get() {
            1 => Err(Fails::NoSpace(1)),
            2 => Err(Fails::Otherwise),
            _ => Ok(()),
        }
    };
    let failed = retry_while_disk_full(&config, &lines.logger(), begin);
    assert_matches!(failed, Err(Fails::Otherwise));
    assert_eq!(tries.get(), 2);
    let text = lines.text();
    assert_eq!(text.matches("the disk is full: 1 bytes are needed in").count(), 1, "{text}");
}

/// The node first waits for the space that the previous process has recorded, which here is more than any disk has.
#[test]
fn the_start_waits_for_the_recorded_space() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let disk = PosixDisk::new(dir.path());
    disk_space::create_or_clear_record(&disk).unwrap();
    let full = std::io::ErrorKind::StorageFull.into();
    let error = packmaster_core::storage::DiskError::Io {
        verb: "write".into(),
        name: "g".into(),
        source: full,
    };
    disk_space::note_if_full(&disk, error, 1 << 60);
    drop(disk);
    // The call never returns, as expected, so it runs in another thread.
    let lines = Lines::default();
    let log = lines.logger();
    let waiting =
        std::thread::spawn(move || retry_while_disk_full(&config, &log, || Ok::<_, Fails>(())));
    let needed = format!("{} bytes are needed", (1u64 << 60) + disk_space::START_BYTES);
    let deadline = Instant::now() + crate::TEST_WAIT_LIMIT;
    while !lines.text().contains(&needed) {
        assert!(!waiting.is_finished() && Instant::now() < deadline, "{}", lines.text());
        std::thread::sleep(Duration::from_millis(5));
    }
    // Leaves time for a wrong start at the next look. The test also passes if that look comes later.
    std::thread::sleep(FREE_SPACE_POLL_INTERVAL * 3 / 2);
    let text = lines.text();
    assert!(!text.contains("there is free space: starting"), "{text}");
}

#[test]
fn an_older_file_stays_until_the_directory_is_synced() {
    struct CannotSync(PosixDisk);

    impl DiskLayer for CannotSync {
        fn disk(&self) -> &dyn Disk {
            &self.0
        }

        fn on_sync_dir(&self) -> Result<(), DiskError> {
            Err(DiskError::Io {
                verb: packmaster_core::storage::DiskVerb::SyncFile,
                name: ".".into(),
                source: std::io::ErrorKind::Other.into(),
            })
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let disk = CannotSync(PosixDisk::new(dir.path()));
    let name = "g00000001.durus";
    disk.create(name).unwrap();
    assert!(remove_after_sync(&disk, name).is_err());
    assert!(disk.exists(name).unwrap());
    remove_after_sync(&disk.0, name).unwrap();
    assert!(!disk.exists(name).unwrap());
}
