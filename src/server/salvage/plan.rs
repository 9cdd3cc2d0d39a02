//! Decides which version of each object the new file gets, and lists the objects for which that may not be the newest
//! one.
//!
//! Nothing is lost if every object that the root reaches has a sound version after all bytes that could hide another
//! one. Then these versions alone say what the root reaches, and whatever is damaged is garbage.

use std::collections::BTreeMap;
use std::sync::Arc;

use packmaster_core::admin::exact_rfc3339;
use packmaster_core::admin::listings::top::class_of;
use packmaster_core::admin::render::shell::printable;
use packmaster_core::shelf::{OidMap, ShelfError, refs};
use packmaster_core::storage::DiskError;
use packmaster_core::storage::task::generation_of;
use packmaster_core::types::Oid;
use roaring::RoaringTreemap;

use super::record::{classes_of_references, read_u64_at};
use super::report::{AffectedObject, Loss, Report, SalvagedRecordOrigin, SalvagedVersionKind};
use super::source::DamagedFileReader;
use super::survey::DamageScanFindings;

/// An unverified oid this far above the other oids counts as damaged: the offset map needs a slot per lower oid.
const UNVERIFIED_OID_EXCESS_MAX: u64 = 1 << 21;
/// The report names at most this many of the objects that refer to an affected one.
const REFERRERS_MAX: usize = 10;

pub struct SalvagedFileContent {
    pub(super) source: Arc<DamagedFileReader>,
    pub(super) findings: DamageScanFindings,
    pub(super) kept_record_offsets: OidMap,
    /// Referenced objects without a usable version, each with the class that the references name.
    pub(super) emptied_object_classes: BTreeMap<Oid, Option<String>>,
    reachable_oids: RoaringTreemap,
    /// Objects whose newest version is damaged. `possibly_outdated_oids` has those for which the damage may hide a
    /// newer version.
    damaged_oids: RoaringTreemap,
    possibly_outdated_oids: RoaringTreemap,
}

impl SalvagedFileContent {
    /// Builds the plan, reading the whole source.
    pub fn from_damaged_file(source: DamagedFileReader) -> Result<SalvagedFileContent, ShelfError> {
        let source = Arc::new(source);
        let findings = DamageScanFindings::scan_damaged_file(&source)?;
        let has_nothing =
            findings.intact_record_offsets.is_empty() && findings.oids_with_later_damage.is_empty();
        if source.len() == 0
            || (findings.is_unchained_file && has_nothing && !findings.damage.is_empty())
        {
            let what =
                "has no record of a Durus file in the format SHELF-1, so nothing can be salvaged";
            return Err(ShelfError::NotShelf { name: source.name().to_owned(), what });
        }
        let greatest =
            findings.intact_record_offsets.last().unwrap_or_default().0.max(source.len());
        let oid_limit = greatest.saturating_add(UNVERIFIED_OID_EXCESS_MAX);
        let mut kept_record_offsets = OidMap::new();
        let unproved = findings.unverified_offsets.iter().filter(|(oid, _)| oid.0 < oid_limit);
        for (oid, offset) in unproved.chain(findings.intact_record_offsets.iter()) {
            kept_record_offsets.insert(oid, offset);
        }
        let mut plan = SalvagedFileContent {
            source,
            findings,
            kept_record_offsets,
            emptied_object_classes: BTreeMap::new(),
            reachable_oids: RoaringTreemap::new(),
            damaged_oids: RoaringTreemap::new(),
            possibly_outdated_oids: RoaringTreemap::new(),
        };
        plan.reachable_oids = plan.find_reachable_oids()?;
        if plan.findings.has_unverified_records {
            plan.find_affected_objects(oid_limit)?;
        }
        Ok(plan)
    }

    pub(super) fn read_record_at(&self, offset: u64) -> Result<Vec<u8>, DiskError> {
        let len = read_u64_at(&self.source.read(offset..offset + 8)?, 0).unwrap_or_default();
        self.source.read(offset + 16..offset + 8 + len)
    }

    /// The oids of all objects that the root reaches, including missing objects.
    fn find_reachable_oids(&self) -> Result<RoaringTreemap, DiskError> {
        let mut reached = RoaringTreemap::from_iter([0]);
        let mut waiting = vec![Oid::ROOT];
        while let Some(oid) = waiting.pop() {
            if let Some(offset) = self.kept_record_offsets.get(oid) {
                let record = self.read_record_at(offset)?;
                waiting
                    .extend(refs(&record).into_iter().flatten().filter(|to| reached.insert(to.0)));
            }
        }
        Ok(reached)
    }

    fn find_affected_objects(&mut self, oid_limit: u64) -> Result<(), DiskError> {
        let existing = self.kept_record_offsets.oids();
        let DamageScanFindings { oids_with_later_damage, unreadable_damage_end, .. } =
            &self.findings;
        let sound = self.findings.intact_record_offsets.iter();
        let older =
            sound.filter(|(_, offset)| offset < unreadable_damage_end).map(|(oid, _)| oid.0);
        let affected = (oids_with_later_damage & &existing) | (&self.reachable_oids - &existing);
        let doubted = older.collect::<RoaringTreemap>() - &affected;
        if self.reachable_oids.is_disjoint(&affected) && self.reachable_oids.is_disjoint(&doubted) {
            // Garbage is left out, because it may be out of date.
            for oid in existing - &self.reachable_oids {
                self.kept_record_offsets.remove(Oid(oid));
            }
            return Ok(());
        }
        // The new versions of affected objects may have referred to anything, so no object counts as garbage.
        let mut emptied: BTreeMap<Oid, Option<String>> = BTreeMap::new();
        let is_missing = |oid: &Oid| !existing.contains(oid.0) && oid.0 < oid_limit;
        let lost = oids_with_later_damage.iter().chain([0]).map(Oid).filter(is_missing);
        emptied.extend(lost.map(|oid| (oid, None)));
        for (_, offset) in self.kept_record_offsets.iter() {
            let record = self.read_record_at(offset)?;
            let missing: Vec<Oid> =
                refs(&record).into_iter().flatten().filter(is_missing).collect();
            if !missing.is_empty() {
                let classes: BTreeMap<_, _> = classes_of_references(&record).into_iter().collect();
                for oid in missing {
                    let class = emptied.entry(oid).or_default();
                    *class = class.take().or_else(|| classes.get(&oid).cloned());
                }
            }
        }
        self.damaged_oids = affected | emptied.keys().map(|oid| oid.0).collect::<RoaringTreemap>();
        self.possibly_outdated_oids = doubted;
        self.emptied_object_classes = emptied;
        Ok(())
    }

    pub fn loss(&self) -> Loss {
        let is_any = !self.damaged_oids.is_empty() || !self.possibly_outdated_oids.is_empty();
        let may_be_more = is_any && self.findings.unreadable_damage_end > 0;
        Loss { object_count: self.damaged_oids.len(), may_be_more }
    }

    /// The generation of the damaged file; 0 if it is not known.
    pub fn source_generation(&self) -> u64 {
        let name = self.source.name().trim_start_matches("orphans/");
        let named = generation_of(name.split("-damaged-").next().unwrap_or(name));
        self.findings.generation.max(named.unwrap_or_default()).0
    }

    /// Builds the report, with at most `objects_max` objects. Those that are certainly affected come first.
    pub fn report(&self, objects_max: usize) -> Result<Report, DiskError> {
        let oids = self.damaged_oids.iter().chain(&self.possibly_outdated_oids);
        let listed: Vec<u64> = oids.take(objects_max).collect();
        let mut referrers: BTreeMap<u64, Vec<u64>> =
            listed.iter().map(|oid| (*oid, Vec::new())).collect();
        if !listed.is_empty() {
            for (from, offset) in self.kept_record_offsets.iter() {
                for to in refs(&self.read_record_at(offset)?).into_iter().flatten() {
                    let all = referrers.get_mut(&to.0);
                    if let Some(all) = all.filter(|all| all.len() < REFERRERS_MAX) {
                        all.push(from.0);
                    }
                }
            }
        }
        let describe =
            |oid: u64| self.describe_object(Oid(oid), referrers.remove(&oid).unwrap_or_default());
        Ok(Report {
            file: self.source.name().to_owned(),
            file_bytes: self.source.len(),
            generation: self.source_generation(),
            epoch: self.findings.last_epoch_and_seq.0.0,
            seq: self.findings.last_epoch_and_seq.1.0,
            is_stock_durus_file: self.findings.is_unchained_file,
            is_aside: self.source.is_moved_to_orphans,
            damage: self.findings.damage.clone(),
            loss_to_confirm: self.loss().to_string(),
            affected_count: self.damaged_oids.len(),
            maybe_affected_count: self.possibly_outdated_oids.len(),
            affected_objects: listed.into_iter().map(describe).collect::<Result<_, _>>()?,
            kept_object_count: self.kept_record_offsets.len(),
            unreachable_count: (self.kept_record_offsets.oids() - &self.reachable_oids).len(),
        })
    }

    fn describe_object(&self, oid: Oid, referrers: Vec<u64>) -> Result<AffectedObject, DiskError> {
        let sound = self.findings.intact_record_offsets.get(oid);
        let kept = self.kept_record_offsets.get(oid);
        let kept_version = match sound {
            _ if kept.is_none() => SalvagedVersionKind::Emptied,
            None => SalvagedVersionKind::Unverified,
            Some(_) if self.damaged_oids.contains(oid.0) => SalvagedVersionKind::Older,
            Some(_) => SalvagedVersionKind::MayBeOlder,
        };
        let class = match kept {
            Some(offset) => class_of(&self.read_record_at(offset)?),
            None => self.emptied_object_classes.get(&oid).cloned().flatten(),
        };
        Ok(AffectedObject {
            oid: oid.0,
            class: class.map(|class| printable(&class)),
            kept_version,
            last_intact_record: sound.map(|offset| self.origin_of_record(offset)),
            referrers,
            is_reachable: self.reachable_oids.contains(oid.0),
        })
    }

    fn origin_of_record(&self, offset: u64) -> SalvagedRecordOrigin {
        let DamageScanFindings { verified_txs, damage, .. } = &self.findings;
        let is_in_gap =
            damage.iter().any(|gap| !gap.is_restored && (gap.from..gap.to).contains(&offset));
        let nth = verified_txs.partition_point(|stamp| stamp.end <= offset);
        let stamp = if is_in_gap { None } else { verified_txs.get(nth) };
        SalvagedRecordOrigin {
            offset,
            seq: stamp.map(|stamp| stamp.seq.0),
            time: stamp.and_then(|stamp| exact_rfc3339(stamp.time_us)),
        }
    }
}
