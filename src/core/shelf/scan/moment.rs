//! Names an earlier state of a file.

use crate::shelf::TxMeta;
use crate::types::Seq;

/// The state after the last transaction up to this seq, or up to this time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moment {
    /// Up to and including this transaction.
    Seq(Seq),
    /// Up to this time, in microseconds since 1970-01-01 UTC.
    Time(u64),
}

impl Moment {
    /// Whether this transaction is later than the named state.
    pub fn is_before(self, meta: &TxMeta) -> bool {
        match self {
            Moment::Seq(seq) => meta.seq > seq,
            Moment::Time(time_us) => meta.time_us > time_us,
        }
    }
}
