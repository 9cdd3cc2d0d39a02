//! Decides which version of each object the new file gets, and lists the objects for which that may not be the newest
//! one.
//!
//! Nothing is lost if every object that the root reaches has a sound version after all bytes that could hide another
//! one. Then these versions alone say what the root reaches, and whatever is damaged is garbage.

use std::collections::BTreeMap;
use std::sync::Arc;

use packmaster_core::admin::rfc3339;
use packmaster_core::admin::shell::printable;
use packmaster_core::admin::top::class_of;
use packmaster_core::shelf::{OidMap, ShelfError, refs};
use packmaster_core::storage::DiskError;
use packmaster_core::storage::task::generation_of;
use packmaster_core::types::Oid;
use roaring::RoaringTreemap;

use super::record::{classes_of_references, number};
use super::report::{AffectedObject, Loss, Report, SalvagedRecordOrigin, SalvagedVersionKind};
use super::source::DamagedFileReader;
use super::survey::DamageScanFindings;

/// An unverified oid this far above the other oids counts as damaged: the offset map needs a slot per lower oid.
const OIDS_AHEAD_MAX: u64 = 1 << 21;
/// The report names at most this many of the objects that refer to an affected one.
const REFERRERS_MAX: usize = 10;

pub struct SalvagedFileContent {
    pub(super) source: Arc<DamagedFileReader>,
    pub(super) survey: DamageScanFindings,
    pub(super) kept: OidMap,
    /// Referenced objects without a usable version, each with the class that the references name.
    pub(super) emptied: BTreeMap<Oid, Option<String>>,
    reached: RoaringTreemap,
    /// Objects whose newest version is damaged. `possibly_outdated_oids` has those for which the damage may hide a
    /// newer version.
    affected: RoaringTreemap,
    doubted: RoaringTreemap,
}

impl SalvagedFileContent {
    /// Builds the plan, reading the whole source.
    pub fn of(source: DamagedFileReader) -> Result<SalvagedFileContent, ShelfError> {
        let source = Arc::new(source);
        let findings = DamageScanFindings::of(&source)?;
        let has_nothing = findings.sound.is_empty() && findings.named.is_empty();
        if source.len() == 0 || (findings.is_plain && has_nothing && !findings.damage.is_empty()) {
            let what =
                "has no record of a Durus file in the format SHELF-1, so nothing can be salvaged";
            return Err(ShelfError::NotShelf { name: source.name().to_owned(), what });
        }
        let greatest = findings.sound.last().unwrap_or_default().0.max(source.len());
        let oid_limit = greatest.saturating_add(OIDS_AHEAD_MAX);
        let mut kept = OidMap::new();
        let unproved = findings.unproved.iter().filter(|(oid, _)| oid.0 < oid_limit);
        for (oid, offset) in unproved.chain(findings.sound.iter()) {
            kept.insert(oid, offset);
        }
        let mut plan = SalvagedFileContent {
            source,
            survey: findings,
            kept,
            emptied: BTreeMap::new(),
            reached: RoaringTreemap::new(),
            affected: RoaringTreemap::new(),
            doubted: RoaringTreemap::new(),
        };
        plan.reached = plan.reach()?;
        if plan.survey.has_doubts {
            plan.find_affected(oid_limit)?;
        }
        Ok(plan)
    }

    pub(super) fn record(&self, offset: u64) -> Result<Vec<u8>, DiskError> {
        let len = number(&self.source.read(offset..offset + 8)?, 0).unwrap_or_default();
        self.source.read(offset + 16..offset + 8 + len)
    }

    /// The oids of all objects that the root reaches, including missing objects.
    fn reach(&self) -> Result<RoaringTreemap, DiskError> {
        let mut reached = RoaringTreemap::from_iter([0]);
        let mut waiting = vec![Oid::ROOT];
        while let Some(oid) = waiting.pop() {
            if let Some(offset) = self.kept.get(oid) {
                let record = self.record(offset)?;
                waiting
                    .extend(refs(&record).into_iter().flatten().filter(|to| reached.insert(to.0)));
            }
        }
        Ok(reached)
    }

    fn find_affected(&mut self, oid_limit: u64) -> Result<(), DiskError> {
        let existing = self.kept.oids();
        let DamageScanFindings { named, sound, hidden_to, .. } = &self.survey;
        let older = sound.iter().filter(|(_, offset)| offset < hidden_to).map(|(oid, _)| oid.0);
        let affected = (named & &existing) | (&self.reached - &existing);
        let doubted = older.collect::<RoaringTreemap>() - &affected;
        if self.reached.is_disjoint(&affected) && self.reached.is_disjoint(&doubted) {
            // Garbage is left out, because it may be out of date.
            for oid in existing - &self.reached {
                self.kept.remove(Oid(oid));
            }
            return Ok(());
        }
        // The new versions of affected objects may have referred to anything, so no object counts as garbage.
        let mut emptied: BTreeMap<Oid, Option<String>> = BTreeMap::new();
        let is_missing = |oid: &Oid| !existing.contains(oid.0) && oid.0 < oid_limit;
        let lost = named.iter().chain([0]).map(Oid).filter(is_missing);
        emptied.extend(lost.map(|oid| (oid, None)));
        for (_, offset) in self.kept.iter() {
            let record = self.record(offset)?;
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
        self.affected = affected | emptied.keys().map(|oid| oid.0).collect::<RoaringTreemap>();
        self.doubted = doubted;
        self.emptied = emptied;
        Ok(())
    }

    pub fn loss(&self) -> Loss {
        let is_any = !self.affected.is_empty() || !self.doubted.is_empty();
        Loss { objects: self.affected.len(), may_be_more: is_any && self.survey.hidden_to > 0 }
    }

    /// The generation of the damaged file; 0 if it is not known.
    pub fn generation(&self) -> u64 {
        let name = self.source.name().trim_start_matches("orphans/");
        let named = generation_of(name.split("-damaged-").next().unwrap_or(name));
        self.survey.generation.max(named.unwrap_or_default()).0
    }

    /// Builds the report, with at most `objects_max` objects. Those that are certainly affected come first.
    pub fn report(&self, objects_max: usize) -> Result<Report, DiskError> {
        let listed: Vec<u64> =
            self.affected.iter().chain(&self.doubted).take(objects_max).collect();
        let mut referrers: BTreeMap<u64, Vec<u64>> =
            listed.iter().map(|oid| (*oid, Vec::new())).collect();
        if !listed.is_empty() {
            for (from, offset) in self.kept.iter() {
                for to in refs(&self.record(offset)?).into_iter().flatten() {
                    if let Some(all) =
                        referrers.get_mut(&to.0).filter(|all| all.len() < REFERRERS_MAX)
                    {
                        all.push(from.0);
                    }
                }
            }
        }
        let describe =
            |oid: u64| self.describe(Oid(oid), referrers.remove(&oid).unwrap_or_default());
        Ok(Report {
            file: self.source.name().to_owned(),
            bytes: self.source.len(),
            generation: self.generation(),
            epoch: self.survey.end.0.0,
            seq: self.survey.end.1.0,
            is_plain: self.survey.is_plain,
            is_aside: self.source.is_aside,
            damage: self.survey.damage.clone(),
            accept_loss: self.loss().to_string(),
            affected: self.affected.len(),
            may_be_affected: self.doubted.len(),
            objects: listed.into_iter().map(describe).collect::<Result<_, _>>()?,
            kept_objects: self.kept.len(),
            unreachable_objects: (self.kept.oids() - &self.reached).len(),
        })
    }

    fn describe(&self, oid: Oid, referrers: Vec<u64>) -> Result<AffectedObject, DiskError> {
        let sound = self.survey.sound.get(oid);
        let (fate, class) = match self.kept.get(oid) {
            None => (SalvagedVersionKind::Emptied, self.emptied.get(&oid).cloned().flatten()),
            Some(offset) => {
                let fate = match sound {
                    None => SalvagedVersionKind::Unverified,
                    Some(_) if self.affected.contains(oid.0) => SalvagedVersionKind::Older,
                    Some(_) => SalvagedVersionKind::MayBeOlder,
                };
                (fate, class_of(&self.record(offset)?))
            }
        };
        Ok(AffectedObject {
            oid: oid.0,
            class: class.map(|class| printable(&class)),
            fate,
            last_sound: sound.map(|offset| self.version(offset)),
            referrers,
            is_reachable: self.reached.contains(oid.0),
        })
    }

    fn version(&self, offset: u64) -> SalvagedRecordOrigin {
        let DamageScanFindings { stamps, damage, .. } = &self.survey;
        let is_in_gap =
            damage.iter().any(|gap| !gap.is_restored && (gap.from..gap.to).contains(&offset));
        let nth = stamps.partition_point(|stamp| stamp.end <= offset);
        let stamp = if is_in_gap { None } else { stamps.get(nth) };
        SalvagedRecordOrigin {
            offset,
            seq: stamp.map(|stamp| stamp.seq.0),
            time: stamp.and_then(|stamp| rfc3339(stamp.time_us)),
        }
    }
}
