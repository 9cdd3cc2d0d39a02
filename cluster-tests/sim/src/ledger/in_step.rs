//! Compares what each master has sent of its history with the files of nodes that claim to be in sync with it.

use std::collections::BTreeMap;

use packmaster_proto::control::Beat;
use packmaster_proto::replication as pb;

use super::Ledger;
use crate::parse;
use crate::parse::Hash;

/// The part of its file that the master of an epoch has sent to any node.
#[derive(Default)]
pub(super) struct SentRange {
    base: Hash,
    chains: BTreeMap<u64, Hash>,
    /// The master has sent something that cannot be read here, so the end of its history is unknown.
    unreadable: bool,
}

impl Ledger {
    pub(super) fn note_sent(&mut self, append: &pb::Append) {
        let hash = |bytes: &[u8]| <Hash>::try_from(bytes).ok();
        let Some(base) = hash(&append.base_hash) else { return };
        let Some((mut seq, mut chain)) =
            append.prev.as_ref().and_then(|prev| Some((prev.seq, hash(&prev.chain)?)))
        else {
            return;
        };
        let sent = self.sent.entry(append.epoch).or_default();
        sent.base = base;
        sent.chains.insert(seq, chain);
        // A piece names the whole transaction that it belongs to.
        let named = append.piece.as_ref().and_then(|piece| piece.end.as_ref());
        if let Some((seq, chain)) = named.and_then(|end| Some((end.seq, hash(&end.chain)?))) {
            sent.chains.insert(seq, chain);
        }
        let mut at = 0;
        while at < append.transactions.len() {
            let Ok((tx, end)) = parse::transaction(&append.transactions, at, Some(chain)) else {
                sent.unreadable = true;
                return;
            };
            (at, seq, chain) = (end, tx.seq, tx.chain);
            sent.chains.insert(seq, chain);
        }
    }

    /// Checks that the file of a node which claims to be in sync is a prefix of its master's file. This includes what
    /// is written but not yet durable, since the master has sent that.
    pub(super) fn is_in_step(&self, from: usize, beat: &Beat) {
        let position = beat.position.as_ref().expect("a heartbeat has a position");
        let tip = position.tip.as_ref().expect("a position has a tip");
        let sent = self.sent.get(&beat.promised);
        let Some(sent) = sent.filter(|sent| sent.base[..] == position.base_hash[..]) else {
            panic!(
                "violated InStep: node {} says that it is in step in epoch {}, but the master has sent nothing of that \
                 file",
                from + 1,
                beat.promised
            );
        };
        let last = sent.chains.last_key_value().map_or(0, |(seq, _)| *seq);
        assert!(
            sent.unreadable || beat.written_seq <= last,
            "violated InStep: node {} says that it is in step in epoch {} with seq {}, but its master has sent only \
             seq {last}",
            from + 1,
            beat.promised,
            beat.written_seq
        );
        let known = self.chain_of(sent, tip.seq);
        assert!(
            known.is_none_or(|known| known[..] == tip.chain[..]),
            "violated InStep: node {} says that it is in step in epoch {}, but its seq {} differs from its master's",
            from + 1,
            beat.promised,
            tip.seq
        );
    }

    /// The chain at `seq` in the history that was sent. `None` if that leads to transactions which were never durable.
    fn chain_of(&self, sent: &SentRange, seq: u64) -> Option<Hash> {
        let (mut at, mut chain) =
            sent.chains.range(seq..).next().map(|(at, chain)| (*at, *chain))?;
        while at > seq {
            let tx = self.txs.get(&chain)?;
            (at, chain) = (at - 1, tx.prev);
        }
        Some(chain)
    }
}
