//! The part of the ledger that says which disks have had a CA key.
//!
//! A disk stays listed when its member is gone, until its node sends a receipt for the deletion of the key, or an
//! administrator declares the disk destroyed. The certificate of a removed node is revoked, so the receipt proves
//! itself: it is a secret whose hash the node has put into the ledger while it was a member.

use std::collections::{BTreeMap, BTreeSet};

use packmaster_core::admin::model::{NodeStatus, Status};
use packmaster_proto::control::CaKeyDisk;
use serde::{Deserialize, Serialize};

use super::home::{EnrolmentDirectory, file_error};
use super::ledger::sha256_hex;
use super::{EnrolmentError, Result};
use crate::security::entry::sha256;

/// The id and the name of the member that `serve` creates, and with it the first CA.
const FIRST_MEMBER: (u64, &str) = (1, "n1");
/// Stands for the disk of that member if no node has recorded it.
const UNRECORDED_DISK: &str = "first";

/// The disks of past and present members, by their ids. Two copies can be merged in any order.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct KeyDisks(BTreeMap<String, KeyDisk>);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct KeyDisk {
    member: u64,
    name: String,
    /// The fingerprints of the CAs whose key it has had.
    authorities: BTreeSet<String>,
    receipt_hashes: BTreeSet<String>,
    /// The numbers of the cluster decisions at which it was found with a key, and at which that was known to be gone.
    /// A disk that was declared destroyed can return, so the later one counts.
    found_at: u64,
    gone_at: Option<u64>,
}

impl KeyDisk {
    fn has_key(&self) -> bool {
        !self.authorities.is_empty() && self.gone_at.is_none_or(|gone| gone < self.found_at)
    }

    fn record_gone(&mut self, status: &Status) {
        if self.has_key() {
            self.gone_at = Some(status.decisions.max(self.found_at));
        }
    }
}

/// The disk from which the member has last reported. While a disk is replaced, the cluster may expect another one.
pub(crate) fn reporting_disk(node: &NodeStatus) -> Option<&String> {
    node.certificate.as_ref()?.disk_id.as_ref()
}

/// The secret with which the node of `home` confirms that it has deleted the CA key from this disk.
pub(crate) fn receipt(home: &EnrolmentDirectory, disk: &str) -> Result<Vec<u8>> {
    let file = home.files().key;
    let key = std::fs::read(&file).map_err(|source| file_error(&file, source))?;
    Ok(sha256(&[b"the CA key is deleted from ", disk.as_bytes(), &key].concat()))
}

fn is_of_member(disk: &str, status: &Status) -> bool {
    status.nodes.iter().any(|node| node.disk_id.as_deref() == Some(disk))
}

impl KeyDisks {
    pub fn merge(&mut self, other: KeyDisks) {
        for (id, theirs) in other.0 {
            let own = self.0.entry(id).or_insert_with(|| theirs.clone());
            own.authorities.extend(theirs.authorities);
            own.receipt_hashes.extend(theirs.receipt_hashes);
            own.found_at = own.found_at.max(theirs.found_at);
            own.gone_at = own.gone_at.max(theirs.gone_at);
        }
    }

    fn entry(&mut self, disk: &str, (member, name): (u64, &str)) -> &mut KeyDisk {
        let entry = self.0.entry(disk.to_owned()).or_default();
        entry.member = member;
        name.clone_into(&mut entry.name);
        entry
    }

    /// Records that this member has the key of the newest CA, or is about to get it.
    pub fn record_holder(&mut self, node: &NodeStatus, status: &Status) {
        let (Some(disk), Some(authority)) = (reporting_disk(node), &status.authority) else {
            return;
        };
        let entry = self.entry(disk, (node.id, &node.name));
        entry.authorities.insert(authority.fingerprint.clone());
        if !entry.has_key() && is_of_member(disk, status) {
            entry.found_at = status.decisions.max(entry.found_at);
        }
    }

    pub fn record_holders(&mut self, status: &Status) {
        let Some(authority) = &status.authority else { return };
        let names = authority.holders.iter().chain(&authority.inaccessible);
        names
            .filter_map(|name| status.node(name))
            .for_each(|node| self.record_holder(node, status));
    }

    pub fn expect_receipt(&mut self, disk: &str, node: &NodeStatus, receipt: &[u8]) {
        self.entry(disk, (node.id, &node.name)).receipt_hashes.insert(sha256_hex(receipt));
    }

    /// Lists the first member if it was removed before 0.10.0, which left the key on its disk without a record.
    pub fn record_unlisted_first_member(&mut self, status: &Status) {
        let mut ids = status.nodes.iter().map(|node| node.id);
        let is_known = ids.any(|id| id == FIRST_MEMBER.0)
            || self.0.values().any(|disk| disk.member == FIRST_MEMBER.0);
        if let Some(authority) = status.authority.as_ref().filter(|_| !is_known) {
            let entry = self.entry(UNRECORDED_DISK, FIRST_MEMBER);
            entry.authorities.insert(authority.fingerprint.clone());
        }
    }

    /// Takes the receipt of a removed node. Fails unless it is that of a disk which no member has.
    pub fn take_receipt(&mut self, receipt: &[u8], status: &Status) -> Result<()> {
        let hash = sha256_hex(receipt);
        let is_meant = |(id, disk): &(&String, &mut KeyDisk)| {
            disk.receipt_hashes.contains(&hash) && !is_of_member(id, status)
        };
        let unknown = || EnrolmentError::NotNow("this receipt is not from a former member".into());
        self.0.iter_mut().find(is_meant).ok_or_else(unknown)?.1.record_gone(status);
        Ok(())
    }

    /// Takes an administrator's word for all former disks of this name. Returns whether one of them has had a key.
    pub fn declare_destroyed(&mut self, name: &str, status: &Status) -> bool {
        let mut is_known = false;
        for (id, disk) in &mut self.0 {
            if disk.name == name && !disk.authorities.is_empty() && !is_of_member(id, status) {
                disk.record_gone(status);
                is_known = true;
            }
        }
        is_known
    }

    /// Records that the disk with this id has got another one, under which it is listed anew.
    pub fn record_renamed(&mut self, disk: &str, status: &Status) {
        self.0.get_mut(disk).into_iter().for_each(|disk| disk.record_gone(status));
    }

    pub fn has_key(&self, disk: &str) -> bool {
        self.0.get(disk).is_some_and(KeyDisk::has_key)
    }

    /// The disks that have the key of a CA for whose fingerprint `is_trusted` holds.
    pub fn report(&self, is_trusted: impl Fn(&String) -> bool) -> Vec<CaKeyDisk> {
        let has_key = |disk: &KeyDisk| disk.has_key() && disk.authorities.iter().any(&is_trusted);
        let listed = self.0.iter().filter(|(_, disk)| has_key(disk));
        listed
            .map(|(id, disk)| CaKeyDisk { disk_id: id.clone(), name: disk.name.clone() })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use packmaster_core::admin::status::authority::AuthorityStatus;
    use packmaster_core::admin::{status, testing};

    use super::*;

    /// Three members with the disks d1, d2 and d3. The first two have the key.
    fn cluster() -> Status {
        let mut status = status::status(&testing::view(1));
        for node in &mut status.nodes {
            node.disk_id = Some(format!("d{}", node.id));
            let certificate = serde_json::json!({
                "expires_seconds": 0, "days_left": 0, "file": "", "disk_id": node.disk_id,
            });
            node.certificate = Some(serde_json::from_value(certificate).unwrap());
        }
        let holders = vec!["n1".into(), "n2".into()];
        status.authority =
            Some(AuthorityStatus { fingerprint: "ca".into(), holders, ..Default::default() });
        status
    }

    fn without_first(mut status: Status) -> Status {
        status.nodes.remove(0);
        status.decisions += 1;
        status
    }

    fn listed(disks: &KeyDisks) -> Vec<String> {
        disks.report(|ca| ca == "ca").into_iter().map(|disk| disk.disk_id).collect()
    }

    #[test]
    fn only_the_receipt_of_a_former_member_takes_its_disk_off_the_list() {
        let (status, mut disks) = (cluster(), KeyDisks::default());
        disks.record_holders(&status);
        disks.expect_receipt("d1", &status.nodes[0], b"secret");
        assert!(disks.take_receipt(b"secret", &status).is_err());
        let (after, mut other) = (without_first(status), disks.clone());
        assert!(disks.take_receipt(b"guess", &after).is_err());
        assert_eq!(listed(&disks), ["d1", "d2"]);
        disks.take_receipt(b"secret", &after).unwrap();
        disks.merge(other.clone());
        other.merge(disks.clone());
        assert_eq!((listed(&disks), &other), (vec!["d2".to_owned()], &disks));
        assert!(disks.report(|ca| ca == "newer").is_empty());
    }

    #[test]
    fn a_destroyed_disk_that_returns_is_listed_again() {
        let (mut status, mut disks) = (cluster(), KeyDisks::default());
        disks.record_holders(&status);
        assert!(!disks.declare_destroyed("n1", &status));
        assert!(disks.declare_destroyed("n1", &without_first(status.clone())));
        // A member that is behind still sees the disk.
        disks.record_holders(&status);
        assert_eq!(listed(&disks), ["d2"]);
        status.decisions += 2;
        disks.record_holders(&status);
        assert_eq!(listed(&disks), ["d1", "d2"]);
    }

    #[test]
    fn the_first_member_counts_as_a_holder_unless_more_is_known() {
        let (status, mut unrecorded) = (cluster(), KeyDisks::default());
        let mut recorded = KeyDisks::default();
        recorded.expect_receipt("d1", &status.nodes[0], b"secret");
        unrecorded.record_unlisted_first_member(&status);
        assert!(listed(&unrecorded).is_empty());
        for disks in [&mut unrecorded, &mut recorded] {
            disks.record_unlisted_first_member(&without_first(status.clone()));
        }
        assert_eq!((listed(&unrecorded), listed(&recorded)), (vec!["first".to_owned()], vec![]));
    }
}
