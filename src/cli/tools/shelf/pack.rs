//! `packmaster shelf pack`: removes objects that the root does not reach, in a file that no server uses.
//!
//! It uses the same build as a new generation (`BuildBaseJob`), with no commits beside it. So up to the end of the
//! offset map the new file is byte for byte what stock Durus 4.3 would write; then follows a seal. A second thread
//! writes the new file while the first one reads on. A single rename replaces the old file: after a crash, the name
//! belongs to the complete old or the complete new file.

use std::path::Path;
use std::time::Instant;
use std::{fs, io};

use anyhow::{Context, Result, bail};
use indicatif::HumanBytes;
use packmaster_core::next_step;
use packmaster_core::pack::BuildBaseJob;
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::CURRENT;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::{errln, outln};

use super::export::run_build_job;
use crate::tools::split_dir_and_name;

pub(super) fn pack_file_offline(file: &Path) -> Result<()> {
    let (dir, name) = split_dir_and_name(file)?;
    let disk = PosixDisk::new(dir).for_copies().writing_behind();
    if disk.read_link(CURRENT)?.is_some() {
        let next = next_step::ctl("pack", "where all nodes must pack together");
        bail!("{} is in the data directory of a node, {next}", file.display());
    }
    let began = Instant::now();
    // Kept open to the end, since it holds the lock of the file.
    let open = disk.open(name)?;
    let before_bytes = open.len()?;
    let fresh = format!("{name}.pack");
    // The partial file is useless. If it cannot be removed, the next pack replaces it.
    let built = run_build_job(BuildBaseJob::whole(name.to_owned(), fresh.clone()), &disk)
        .inspect_err(|_| _ = disk.remove(&fresh))?;
    let kept = swap_in_packed_file(&disk, dir, name, &fresh)?;
    outln!(
        "{name}: packed in {:.2} s: {} became {}, {} objects removed; generation {}, base hash {}; the old file is \
         {kept}",
        began.elapsed().as_secs_f64(),
        HumanBytes(before_bytes),
        HumanBytes(built.base_len),
        built.removed.len(),
        built.generation,
        built.base_hash,
    );
    Ok(())
}

/// Keeps the old file as NAME.prepack, as stock Durus does, and renames the new file to NAME. Returns the name of the
/// kept file.
fn swap_in_packed_file(disk: &PosixDisk, dir: &Path, name: &str, fresh: &str) -> Result<String> {
    let kept = format!("{name}.prepack");
    match fs::remove_file(dir.join(&kept)) {
        Ok(()) => errln!("replacing {kept} of an earlier pack"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("replace {kept}")),
    }
    fs::hard_link(dir.join(name), dir.join(&kept)).with_context(|| format!("keep {kept}"))?;
    disk.sync_dir()?;
    disk.rename(fresh, name)?;
    disk.sync_dir()?;
    Ok(kept)
}

#[cfg(test)]
mod tests {
    use packmaster_core::shelf;
    use packmaster_core::shelf::Shelf;
    use packmaster_core::shelf::testing::plain_file;

    use super::*;

    #[test]
    fn a_plain_file_is_packed_in_place_and_kept_beside() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("site.durus");
        let plain = plain_file(&[(0, b"root", &[2]), (1, b"garbage", &[0])], &[&[(2, b"", &[])]]);
        fs::write(&file, &plain)?;
        pack_file_offline(&file)?;
        assert_eq!(fs::read(dir.path().join("site.durus.prepack"))?, plain);
        let disk = PosixDisk::new(dir.path());
        let packed = Shelf::open(&disk, "site.durus")?.shelf;
        assert_eq!(packed.holes()?.len(), 2);
        assert!(packed.load(packmaster_core::types::Oid(1))?.is_none());
        let first = (packed.generation(), packed.tip());
        drop(packed);
        assert!(!dir.path().join("site.durus.pack").exists());
        // Packed again, there is nothing to remove: the result is another generation with the same base.
        let before = fs::read(&file)?;
        pack_file_offline(&file)?;
        let again = Shelf::open(&disk, "site.durus")?.shelf;
        assert_eq!(again.generation(), first.0.next());
        assert_eq!(again.seal().previous_chain, first.1.chain);
        assert_eq!(fs::read(dir.path().join("site.durus.prepack"))?, before);
        Ok(())
    }

    /// A packed plain file gets the same seal as an adopted one.
    #[test]
    fn packing_a_packed_plain_file_adopts_it() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let disk = PosixDisk::new(dir.path());
        let plain = plain_file(&[(0, b"root", &[1]), (1, b"one", &[])], &[]);
        for name in ["adopted", "packed"] {
            fs::write(dir.path().join(name), &plain)?;
        }
        shelf::adopt(&disk, "adopted")?;
        pack_file_offline(&dir.path().join("packed"))?;
        let read = |name: &str| fs::read(dir.path().join(name));
        assert_eq!(read("adopted")?, read("packed")?);
        Ok(())
    }

    #[test]
    fn files_that_cannot_be_packed_stay_unchanged() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("site.durus");
        let whole = plain_file(&[(0, b"root", &[])], &[]);
        for (bytes, why) in [
            (plain_file(&[(1, b"no root", &[])], &[]), "no root object"),
            ([&whole[..], b"\0\0\0\0\0\0\0\x50piece"].concat(), "adopt --cut-torn"),
            (b"something else".to_vec(), "not a Durus file"),
        ] {
            fs::write(&file, &bytes)?;
            let refused = pack_file_offline(&file).unwrap_err();
            assert!(refused.to_string().contains(why), "{refused}");
            assert_eq!(fs::read(&file)?, bytes);
            assert_eq!(fs::read_dir(dir.path())?.count(), 1);
        }
        fs::write(&file, &whole)?;
        std::os::unix::fs::symlink("site.durus", dir.path().join(CURRENT))?;
        assert!(pack_file_offline(&file).unwrap_err().to_string().contains("packmaster ctl pack"));
        Ok(())
    }
}
