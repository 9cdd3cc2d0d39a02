//! A stateless object, which clients use without loading it, as they do with Durus's `ComputedAttribute`.
//!
//! The root refers to a *source*, and the source to the stateless object. A client computes its value from the source,
//! and keeps it until it is told that the stateless object has changed. Only some changes of the source concern the
//! value. These also store the stateless object, and the source always names the last transaction that did so. That
//! name is the computed value, so the checker knows which version of the stateless object a client depends on.

use super::plans::{PlanPrerequisite, SOURCE};
use super::{Client, value_of};
use crate::client_log::Tag;
use crate::parse::Object;

/// How the data of a stateless object ends: the end of the pickle of its class, and the pickle of `None`.
pub(super) const NO_STATE: &[u8] = b".\x80\x02N.";
/// Stored in the source in place of a tag, to mean the transaction that has stored this version of the source.
const SAME_TRANSACTION: Tag = [0; 16];
/// The offset of that tag in the source's data: after the marker and the counter.
const TAG_OFFSET: usize = 32;

impl Client {
    /// Uses the computed value, and computes it first if it is not cached.
    pub(super) fn use_computed(&mut self, root: &Object) -> Result<(), PlanPrerequisite> {
        let Some(&source) = root.refs.get(SOURCE) else { return Ok(()) };
        // Like an application, the client keeps the reference when it drops the source.
        if let Some(oid) = self.stateless.filter(|oid| self.cache.contains_key(oid)) {
            self.uses_without_source += u64::from(!self.cache.contains_key(&source));
            return self.get(oid).map(drop);
        }
        let (object, tag) = self.read_source(source)?;
        let oid = object.refs[0];
        self.cache.insert(oid, (tag, Object { data: Vec::new(), refs: Vec::new() }));
        (self.stateless, self.computed) = (Some(oid), Some((oid, tag)));
        self.get(oid).map(drop)
    }

    /// Changes the source. `invalidates`: the change concerns the computed value.
    pub(super) fn change_source(
        &mut self,
        root: &Object,
        invalidates: bool,
    ) -> Result<(), PlanPrerequisite> {
        let Some(&source) = root.refs.get(SOURCE) else { return Ok(()) };
        let (before, tag) = self.read_source(source)?;
        self.put_source(
            source,
            value_of(&before) + 1,
            before.refs[0],
            (!invalidates).then_some(tag),
        );
        Ok(())
    }

    /// Writes the source. `kept`: the version of the stateless object, if this transaction does not store it.
    pub(super) fn put_source(
        &mut self,
        source: u64,
        count: u64,
        stateless: u64,
        kept: Option<Tag>,
    ) {
        let data = [&count.to_be_bytes()[..], &kept.unwrap_or(SAME_TRANSACTION)].concat();
        self.writes.push((source, Object { data, refs: vec![stateless] }));
        if kept.is_none() {
            let data = [&[0; 8], NO_STATE].concat();
            self.writes.push((stateless, Object { data, refs: Vec::new() }));
        }
    }

    /// The source, and the version of the stateless object that belongs to it.
    fn read_source(&mut self, source: u64) -> Result<(Object, Tag), PlanPrerequisite> {
        let object = self.get(source)?;
        let named: Tag = *object.data[TAG_OFFSET..].first_chunk().expect("the source has a tag");
        Ok((object, if named == SAME_TRANSACTION { self.reads[&source] } else { named }))
    }
}
