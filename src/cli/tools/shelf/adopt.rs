//! `packmaster shelf adopt`: adds the hash chain to a plain Durus file, in place.

use std::path::Path;

use anyhow::{Result, bail};
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::shelf::{self, Adopted, Shelf, ShelfError, TornTail};
use packmaster_core::storage::Disk;
use packmaster_core::storage::task::{CURRENT, generation_of};
use packmaster_core::types::Seq;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::node::datadir::stock_writes;
use packmaster_server::{errln, outln};

use crate::tools::split_dir_and_name;

pub fn add_hash_chain(file: &Path, cut_torn: bool) -> Result<()> {
    let (dir, name) = split_dir_and_name(file)?;
    let disk = PosixDisk::new(dir).for_copies();
    // Kept open to the end, since it holds the lock of the file.
    let _open = disk.open(name)?;
    if is_of_node_among_others(dir, name)
        && let Err(ShelfError::ForeignTail { offset, .. }) = Shelf::open(&disk, name)
    {
        bail!("{}", stock_writes::advice(file, offset));
    }
    let adopted = match shelf::adopt(&disk, name) {
        Err(ShelfError::Torn { offset, len, .. }) if cut_torn => {
            let keep_as = format!("{name}.torn-{offset}");
            Shelf::cut_torn(&disk, name, &TornTail { offset, len }, &keep_as)?;
            errln!("{len} bytes from offset {offset} on were cut off and kept as {keep_as}");
            match shelf::adopt(&disk, name) {
                Err(ShelfError::AlreadyChained { .. }) => {
                    outln!(
                        "{name}: cut off the incomplete transaction; the file already has its hash chain"
                    );
                    return Ok(());
                }
                adopted => adopted?,
            }
        }
        adopted => adopted?,
    };
    let Adopted { generation, tip, base_objects, plain_transactions } = adopted;
    outln!(
        "{name}: adopted as generation {generation}: base hash {}. Objects from its last pack: {base_objects}. \
         Later transactions of stock Durus: {plain_transactions}.",
        tip.chain
    );
    if tip.seq != Seq(0) {
        errln!(
            "From seq {} on, the file's history differs from that of its old cluster. You can create a new cluster \
             from the file, or restore it with `packmaster ctl restore --from FILE`. Do not put it into the data \
             directory of a cluster's member.",
            tip.seq
        );
    }
    Ok(())
}

/// The adopted file of a single node can begin a new cluster. A node with other members could not follow them with it.
fn is_of_node_among_others(dir: &Path, name: &str) -> bool {
    let state = || known_state(&PosixDisk::read_only(dir)).ok().flatten();
    (name == CURRENT || generation_of(name).is_some())
        && state().is_some_and(|state| state.members().count() > 1)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use packmaster_core::shelf::testing::plain_file;

    use super::*;

    #[test]
    fn an_incomplete_transaction_is_cut_only_on_request_and_kept() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("site.durus");
        let whole = plain_file(&[(0, b"root", &[])], &[]);
        fs::write(&file, [&whole[..], b"\0\0\0\0\0\0\0\x50piece"].concat())?;
        assert!(add_hash_chain(&file, false).unwrap_err().to_string().contains("--cut-torn"));
        add_hash_chain(&file, true)?;
        let kept = dir.path().join(format!("site.durus.torn-{}", whole.len()));
        assert_eq!(fs::read(kept)?, b"\0\0\0\0\0\0\0\x50piece");
        let refused = add_hash_chain(&file, false).unwrap_err();
        assert!(refused.to_string().contains("has its chain already"), "{refused}");
        Ok(())
    }
}
