//! The report of what a salvage loses, for people and for scripts.

use std::fmt::{self, Write};

use packmaster_core::admin::render::shell::printable;
use serde::{Deserialize, Serialize};

/// The text shows at most this many damaged places, affected objects, and objects that may be affected.
const DAMAGED_RANGES_SHOWN_MAX: usize = 10;
const AFFECTED_OBJECTS_SHOWN_MAX: usize = 100;
const DOUBTFUL_OBJECTS_SHOWN_MAX: usize = 20;

/// The result of reading a damaged file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub file: String,
    #[serde(rename = "bytes")]
    pub file_bytes: u64,
    /// The generation of the file; 0 if it is not known.
    pub generation: u64,
    /// The epoch and seq of the last transaction, even if it is damaged.
    pub epoch: u64,
    pub seq: u64,
    /// The file is from stock Durus, and has no hashes.
    #[serde(rename = "is_plain")]
    pub is_stock_durus_file: bool,
    /// The node has moved the file into `orphans/`.
    pub is_aside: bool,
    pub damage: Vec<Damage>,
    /// The value that the administrator must give to accept the loss; "0" if nothing is lost.
    #[serde(rename = "accept_loss")]
    pub loss_to_confirm: String,
    /// The numbers of affected and possibly affected objects. `objects` may list only the first of them.
    #[serde(rename = "affected")]
    pub affected_count: u64,
    #[serde(rename = "may_be_affected")]
    pub maybe_affected_count: u64,
    #[serde(rename = "objects")]
    pub affected_objects: Vec<AffectedObject>,
    #[serde(rename = "kept_objects")]
    pub kept_object_count: u64,
    /// The root does not reach this many of the kept objects.
    #[serde(rename = "unreachable_objects")]
    pub unreachable_count: u64,
}

/// Bytes `from..to` do not match their hash chain.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Damage {
    pub from: u64,
    pub to: u64,
    /// All records in these bytes are sound nevertheless.
    pub is_restored: bool,
}

/// An object that may differ from what was committed last.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AffectedObject {
    pub oid: u64,
    pub class: Option<String>,
    #[serde(rename = "fate")]
    pub kept_version: SalvagedVersionKind,
    #[serde(rename = "last_sound")]
    pub last_intact_record: Option<SalvagedRecordOrigin>,
    /// Some of the kept objects that refer to this object.
    pub referrers: Vec<u64>,
    /// The root reaches this object in the new file.
    pub is_reachable: bool,
}

/// Which version of an object the new file contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SalvagedVersionKind {
    /// The last sound version, although a later record names the object.
    Older,
    /// The last sound version. The damage may hide a later one.
    MayBeOlder,
    /// An unverified record that shows no sign of damage, since there is no sound version.
    Unverified,
    /// An empty object of the same class, since there is no usable version.
    Emptied,
}

/// A record, and the transaction that stored it. For a base record, that is the last transaction before the pack.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SalvagedRecordOrigin {
    pub offset: u64,
    pub seq: Option<u64>,
    pub time: Option<String>,
}

/// How much a salvage loses. Its text form is the value that an administrator gives to accept the loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Objects whose newest version is damaged or unverified.
    pub object_count: u64,
    /// The damage may hide versions of other objects.
    pub may_be_more: bool,
}

impl Loss {
    pub const NONE: Loss = Loss { object_count: 0, may_be_more: false };

    pub fn parse(figure: &str) -> Option<Loss> {
        let figure = if figure == "unknown" { "0-or-more" } else { figure };
        let least = figure.strip_suffix("-or-more");
        let object_count = least.unwrap_or(figure).parse().ok()?;
        Some(Loss { object_count, may_be_more: least.is_some() })
    }

    pub(crate) fn is_within(self, accepted: Loss) -> bool {
        self.object_count <= accepted.object_count && self.may_be_more <= accepted.may_be_more
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.object_count, self.may_be_more) {
            (0, true) => write!(out, "unknown"),
            (objects, true) => write!(out, "{objects}-or-more"),
            (objects, false) => write!(out, "{objects}"),
        }
    }
}

impl Report {
    pub fn has_loss(&self) -> bool {
        self.loss_to_confirm != Loss::NONE.to_string()
    }

    /// The report as text for people. `subject` names the file.
    pub fn to_text(&self, subject: &str) -> String {
        let mut text = if self.damage.is_empty() {
            format!("{subject} has no damage.")
        } else {
            format!("{subject} is damaged:")
        };
        for Damage { from, to, is_restored } in self.damage.iter().take(DAMAGED_RANGES_SHOWN_MAX) {
            let intact_note =
                if *is_restored { ", where every record is intact nevertheless" } else { "" };
            let _ = write!(text, "\n  between byte {from} and byte {to}{intact_note}");
        }
        if self.damage.len() > DAMAGED_RANGES_SHOWN_MAX {
            let hidden = self.damage.len() - DAMAGED_RANGES_SHOWN_MAX;
            let _ = write!(text, "\n  and in {hidden} more places");
        }
        if self.is_stock_durus_file {
            text += "\nA file of stock Durus has no hashes: damage is found only where a record contradicts itself.";
        }
        if self.has_loss() {
            text += &self.format_loss_table();
        } else if !self.damage.is_empty() {
            text += "\nNothing is lost: the newest version of every object that the root reaches is intact.";
        }
        text
    }

    fn format_loss_table(&self) -> String {
        let mut text = format!(
            "\nObjects whose newest version is damaged or cannot be verified: {}\nObjects of which the damage may hide \
             a newer version: {}\n",
            self.affected_count, self.maybe_affected_count
        );
        let mut table = comfy_table::Table::new();
        table.load_style(comfy_table::presets::NOTHING);
        table.set_header(["OID", "CLASS", "REFERRED TO BY", "NEWEST VERSION", "A SALVAGE KEEPS"]);
        let (doubted, affected): (Vec<_>, Vec<_>) = self
            .affected_objects
            .iter()
            .partition(|object| object.kept_version == SalvagedVersionKind::MayBeOlder);
        let affected = affected.iter().take(AFFECTED_OBJECTS_SHOWN_MAX);
        let shown = affected.chain(doubted.iter().take(DOUBTFUL_OBJECTS_SHOWN_MAX));
        let rows: Vec<[String; 5]> = shown.map(|object| object.table_row()).collect();
        let hidden =
            (self.affected_count + self.maybe_affected_count).saturating_sub(rows.len() as u64);
        table.add_rows(rows);
        text += &table.trim_fmt();
        if hidden > 0 {
            let _ = write!(text, "\n and {hidden} more: see --json");
        }
        text += "\nAll other objects keep their newest versions, also those that were stored after the damage.";
        if self.unreachable_count > 0 {
            let _ = write!(
                text,
                "\nThe root does not reach {} of the kept objects, perhaps because a lost version referred to them. \
                 The next pack removes them.",
                self.unreachable_count
            );
        }
        text
    }
}

impl AffectedObject {
    fn table_row(&self) -> [String; 5] {
        let referrers: Vec<String> = self.referrers.iter().map(u64::to_string).collect();
        let referrers = match (self.oid, referrers.is_empty()) {
            (0, _) => "(the root)".to_owned(),
            (_, true) => "nothing".to_owned(),
            (_, false) => referrers.join(" "),
        };
        let sound = || match &self.last_intact_record {
            Some(SalvagedRecordOrigin { seq: Some(seq), time: Some(time), .. }) => {
                format!("its last intact version, of seq {seq} at {}", printable(time))
            }
            Some(SalvagedRecordOrigin { offset, .. }) => {
                format!("its last intact version, at byte {offset}")
            }
            None => String::new(),
        };
        use SalvagedVersionKind::{Emptied, MayBeOlder, Older, Unverified};
        let (newest, kept) = match self.kept_version {
            Older => ("damaged", sound()),
            MayBeOlder => ("may be hidden", sound()),
            Unverified => ("may be damaged", "an unverified version: none is intact".to_owned()),
            Emptied => ("damaged", "an empty object: no version is intact".to_owned()),
        };
        let class = self.class.as_deref().map_or_else(|| "?".to_owned(), printable);
        [self.oid.to_string(), class, referrers, newest.to_owned(), kept]
    }
}
