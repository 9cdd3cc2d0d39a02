//! What goes wrong, and when. Faults are drawn from the seed one by one during the run.
//!
//! The promised properties hold as long as a majority of the disks keep their synced data. So at the start of a run, a
//! minority of the nodes is chosen whose disks may be damaged, reset or replaced. All other faults can happen to every
//! node.

use super::Options;
use super::disk::{DamageTarget, Error, LostFile};
use super::rng::Rng;

/// The index of each kind of fault in `WEIGHTS`, for `Options::favour`.
pub mod weight {
    pub const CRASH: usize = 0;
    pub const CRASH_IN_DISK: usize = 1;
    pub const CRASH_ALL: usize = 2;
    pub const STALL: usize = 3;
    pub const CUT: usize = 4;
    pub const LOSSY: usize = 5;
    pub const LAGGY: usize = 6;
    pub const SLOW_DISK: usize = 7;
    pub const PROMOTE: usize = 8;
    pub const PACK: usize = 9;
    pub const PACK_CANCEL: usize = 10;
    pub const DISK_ERROR: usize = 15;
    pub const ROT: usize = 18;
    pub const IMAGE: usize = 20;
    pub const ROLLBACK: usize = 21;
    pub const REPLACE: usize = 22;
    pub const SETTING: usize = 23;
    pub const WRONG_BUILD: usize = 24;
    pub const LATE: usize = 25;
    pub const PACK_AGAIN: usize = 26;
    pub const LOSE: usize = 27;
    pub const FORGE: usize = 28;
    pub const NARROW: usize = 29;
    pub const ROT_MOST: usize = 30;
}

#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// The process is killed. With `power`, what it had not synced may be lost. It restarts after `down_us`.
    Crash {
        node: usize,
        power: bool,
        down_us: u64,
    },
    /// A crash during the node's next disk operation, after `changes` changes.
    CrashInDisk {
        node: usize,
        changes: u32,
        power: bool,
        down_us: u64,
    },
    CrashAll {
        power: bool,
    },
    Stall {
        node: usize,
        us: u64,
    },
    /// Nothing gets from the first to the second node of each pair.
    Cut {
        ways: Vec<(usize, usize)>,
        us: u64,
    },
    /// Connections break while they carry messages. Messages that are sent again may arrive twice.
    Lossy {
        permille: u64,
        twice_permille: u64,
        us: u64,
    },
    Laggy {
        us_max: u64,
        us: u64,
    },
    /// Every link carries only this many bytes per second. With `large`, one client also stores many bytes at once.
    Narrow {
        bytes_per_s: u64,
        large: Option<(usize, u64)>,
        us: u64,
    },
    SlowDisk {
        node: usize,
        factor: u64,
        us: u64,
    },
    Promote {
        to: usize,
        by: usize,
    },
    Pack {
        by: usize,
    },
    PackCancel {
        by: usize,
    },
    /// A pack is requested, cancelled a moment later, and requested again.
    PackAgain {
        by: usize,
        cancel_us: u64,
        again_us: u64,
    },
    /// Of the messages that lead to a decision (proposals, administrators' requests, turns of a pack, reports),
    /// `permille` are delayed by up to `us_max`, past later messages on the same link. Of the delayed ones,
    /// `twice_permille` are also delivered at once.
    Late {
        permille: u64,
        twice_permille: u64,
        us_max: u64,
        us: u64,
    },
    /// An administrator changes settings.
    Setting {
        by: usize,
        settings: Vec<(&'static str, String)>,
    },
    Hold {
        by: usize,
        us: u64,
    },
    Stop {
        node: usize,
        down_us: u64,
    },
    StopAll {
        down_us: u64,
    },
    KillClient {
        client: usize,
    },
    /// One disk operation of this kind fails, after `after` others have succeeded.
    DiskError {
        node: usize,
        error: Error,
        after: u32,
    },
    /// Little space is left, and none after `nearly_us`.
    DiskFull {
        node: usize,
        nearly_us: u64,
        us: u64,
    },
    /// The next `builds` bases that this node builds contain wrong bytes, without any error.
    WrongBuild {
        node: usize,
        builds: u32,
    },
    /// The wall clock jumps.
    ClockJump {
        node: usize,
        us: i64,
    },
    /// The power fails, and a bit of the synced data flips before the restart.
    Rot {
        node: usize,
        part: DamageTarget,
        down_us: u64,
    },
    /// Bits of the synced data flip under a running process.
    LiveRot {
        node: usize,
        part: DamageTarget,
        bits: u32,
    },
    /// The power fails, and a synced write turns out to have gone to another place.
    AstrayWrite {
        node: usize,
        down_us: u64,
    },
    /// The power fails, and files are lost.
    Lose {
        node: usize,
        what: LostFile,
        down_us: u64,
    },
    /// The power fails on all nodes, and a bit flips in the files of most of them.
    RotMost {
        down_us: u64,
    },
    /// This many messages in the node's name are forged: one number in each is far too large. A forgery replaces or
    /// follows the true message.
    Forge {
        node: usize,
        messages: u32,
    },
    /// An administrator makes an image of the disk.
    Image {
        node: usize,
    },
    /// An administrator resets the disk to the image made earlier.
    Rollback {
        node: usize,
    },
    /// An administrator replaces the disk by an empty one.
    Replace {
        node: usize,
    },
}

impl Fault {
    /// The name of this kind of fault in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Fault::Crash { power: false, .. } => "kill",
            Fault::Crash { power: true, .. } => "power failure",
            Fault::CrashInDisk { .. } => "crash in a disk operation",
            Fault::CrashAll { .. } => "crash of all",
            Fault::Stall { .. } => "process paused",
            Fault::Cut { .. } => "partition",
            Fault::Lossy { .. } => "lossy network",
            Fault::Laggy { .. } => "slow network",
            Fault::Narrow { .. } => "narrow network",
            Fault::SlowDisk { .. } => "slow disk",
            Fault::Promote { .. } => "promote",
            Fault::Pack { .. } => "pack",
            Fault::PackCancel { .. } => "pack cancel",
            Fault::PackAgain { .. } => "pack, cancelled and asked for again",
            Fault::Late { .. } => "decisions' messages held back",
            Fault::Setting { .. } => "setting",
            Fault::WrongBuild { .. } => "disk: wrong bytes in a build",
            Fault::Hold { .. } => "pause",
            Fault::Stop { .. } => "stop",
            Fault::StopAll { .. } => "restart of all",
            Fault::KillClient { .. } => "client killed",
            Fault::DiskError { error: Error::Read, .. } => "disk: failed read",
            Fault::DiskError { error: Error::AstrayRead, .. } => "disk: misdirected read",
            Fault::DiskError { error: Error::AstrayForPeer, .. } => "disk: wrong bytes for a peer",
            Fault::DiskError { error: Error::Write, .. } => "disk: failed write",
            Fault::DiskError { error: Error::Sync, .. } => "disk: failed fsync",
            Fault::DiskFull { .. } => "disk: full",
            Fault::ClockJump { us, .. } if *us < 0 => "clock went backwards",
            Fault::ClockJump { .. } => "clock went forwards",
            Fault::Rot { part: DamageTarget::Data, .. } => "disk: bit flip in the file",
            Fault::Rot { part: DamageTarget::Other, .. } => {
                "disk: bit flip in another generation's file"
            }
            Fault::Rot { part: DamageTarget::RaftLog, .. } => "disk: bit flip in the Raft log",
            Fault::Rot { part: DamageTarget::Promise, .. } => "disk: bit flip in the promise",
            Fault::Rot { part: DamageTarget::Table, .. } => "disk: bit flip in a table of blocks",
            Fault::LiveRot { part: DamageTarget::Data, .. } => {
                "disk: bits flip in a running node's file"
            }
            Fault::LiveRot { .. } => "disk: bits flip in a running node's other file",
            Fault::AstrayWrite { .. } => "disk: misdirected write",
            Fault::Lose { what: LostFile::RaftLog, .. } => "disk: Raft log lost",
            Fault::Lose { what: LostFile::RaftLogCopy, .. } => {
                "disk: one copy of the Raft log lost"
            }
            Fault::Lose { what: LostFile::Promise, .. } => "disk: promise lost",
            Fault::Lose { what: LostFile::Identity, .. } => "disk: identity lost",
            Fault::Lose { what: LostFile::Link, .. } => "disk: link to the data lost",
            Fault::Lose { what: LostFile::Data, .. } => "disk: data file lost",
            Fault::RotMost { .. } => "disks: bit flips in most files",
            Fault::Forge { .. } => "forged number",
            Fault::Image { .. } => "disk: image made",
            Fault::Rollback { .. } => "disk: rolled back",
            Fault::Replace { .. } => "disk: replaced",
        }
    }
}

/// The default weight of each kind of fault. Each run varies these weights.
const WEIGHTS: [u64; 31] = [
    10, 8, 1, 6, 8, 5, 3, 4, 10, 10, 2, 2, 4, 1, 6, 6, 2, 3, 2, 2, 3, 2, 1, 4, 3, 4, 4, 2, 4, 4, 1,
];

/// What kinds of faults a run has, and how often.
pub struct Schedule {
    every_us: u64,
    weights: [u64; WEIGHTS.len()],
    /// The nodes whose disks may be damaged, always a minority.
    pub unlucky: Vec<usize>,
    durability: Option<&'static str>,
}

impl Schedule {
    pub fn new(rng: &mut Rng, options: &Options) -> Schedule {
        let every_us = [120_000, 300_000, 800_000, 2_500_000][rng.index(4)];
        let mut weights = WEIGHTS;
        // Every run varies the weights, and leaves some kinds of faults out.
        for weight in &mut weights {
            *weight = match rng.below(6) {
                0 => 0,
                1 => *weight * 5,
                _ => *weight,
            };
        }
        for (which, weight) in &options.favour {
            weights[*which] = *weight;
        }
        // This fault assumes that the first members are the voters.
        if (options.witness && !options.rot_all) || options.two_stay || options.rescue {
            weights[weight::ROT_MOST] = 0;
        }
        let every_us = options.every_us.unwrap_or(every_us);
        let nodes = options.nodes;
        if weights.iter().sum::<u64>() == 0 {
            weights[0] = 1;
        }
        let mut unlucky = Vec::new();
        while unlucky.len() < (nodes - 1) / 2 {
            let node = rng.index(nodes);
            if !unlucky.contains(&node) {
                unlucky.push(node);
            }
        }
        if options.witness {
            unlucky.truncate(1);
        }
        // If members leave, a minority of the first ones may be a majority of the rest.
        if rng.chance(400) || options.spares > 0 || options.rescue || options.gives_up {
            unlucky.clear();
        }
        if options.away || options.loses_disk || options.damages_sole_voter || options.tears {
            unlucky.clear();
        }
        if options.rollbacks > 0 {
            weights[weight::ROT_MOST] = 0;
            if options.rot_in_snapshots {
                for kind in [weight::IMAGE, weight::ROLLBACK, weight::REPLACE, weight::LOSE] {
                    weights[kind] = 0;
                }
            } else {
                unlucky.clear();
            }
        }
        if options.two_stay {
            unlucky = vec![2];
        }
        let durability = options.durability;
        Schedule { every_us, weights, unlucky, durability }
    }

    /// The time until the next call, and the fault to inject now, if any.
    pub fn next(&self, rng: &mut Rng, nodes: usize, clients: usize) -> (u64, Option<Fault>) {
        let wait = rng.between(self.every_us / 10, 2 * self.every_us);
        let mut at = rng.below(self.weights.iter().sum());
        let mut which = 0;
        while at >= self.weights[which] {
            at -= self.weights[which];
            which += 1;
        }
        let node = rng.index(nodes);
        let other = rng.index(nodes);
        let unlucky = self.unlucky.get(rng.index(self.unlucky.len())).copied();
        let power = rng.chance(500);
        let down_us = match rng.below(4) {
            0 => rng.between(1_000, 20_000),
            1 | 2 => rng.between(20_000, 800_000),
            _ => rng.between(800_000, 4_000_000),
        };
        let short_us = rng.between(20_000, 2_500_000);
        let fault = match which {
            0 => Fault::Crash { node, power, down_us },
            1 => {
                let changes = rng.below(8) as u32;
                Fault::CrashInDisk { node, changes, power, down_us }
            }
            2 => Fault::CrashAll { power },
            3 => Fault::Stall { node, us: short_us },
            4 => Fault::Cut { ways: ways(rng, node, other, nodes), us: short_us },
            5 => {
                let permille = rng.between(5, 301);
                let twice_permille = rng.between(0, 150);
                Fault::Lossy { permille, twice_permille, us: short_us }
            }
            6 => Fault::Laggy { us_max: rng.between(5_000, 150_000), us: short_us },
            7 => Fault::SlowDisk { node, factor: rng.between(5, 150), us: short_us },
            8 => Fault::Promote { to: node, by: other },
            9 => Fault::Pack { by: node },
            10 => Fault::PackCancel { by: node },
            11 => Fault::Hold { by: node, us: short_us },
            12 => Fault::Stop { node, down_us },
            13 => Fault::StopAll { down_us: down_us.min(1_000_000) },
            14 => Fault::KillClient { client: rng.index(clients) },
            15 => {
                let errors = [
                    Error::Read,
                    Error::AstrayRead,
                    Error::AstrayForPeer,
                    Error::Write,
                    Error::Sync,
                ];
                let error = errors[rng.index(errors.len())];
                Fault::DiskError { node, error, after: rng.below(12) as u32 }
            }
            16 => {
                let nearly_us = if power { rng.between(1, 3_000_000) } else { 0 };
                Fault::DiskFull { node, nearly_us, us: short_us }
            }
            17 => {
                let size = [1_000, 100_000, 3_000_000, 7_200_000_000][rng.index(4)];
                let us = rng.between(1, size) as i64;
                Fault::ClockJump { node, us: if rng.chance(500) { -us } else { us } }
            }
            23 => {
                let settings = match self.durability {
                    Some(value) => vec![("durability", value.to_string())],
                    None => settings(rng),
                };
                Fault::Setting { by: node, settings }
            }
            29 => {
                let bytes_per_s = rng.between(10_000, 80_000);
                let large =
                    rng.chance(500).then(|| (rng.index(clients), rng.between(5_000, 40_000)));
                Fault::Narrow { bytes_per_s, large, us: 2 * short_us }
            }
            24 => Fault::WrongBuild { node, builds: rng.between(1, 4) as u32 },
            25 => {
                let permille = [100, 400, 900][rng.index(3)];
                let twice_permille = rng.between(0, 800);
                let us_max = [30_000, 400_000, 3_000_000][rng.index(3)];
                Fault::Late { permille, twice_permille, us_max, us: 2 * short_us }
            }
            26 => {
                // About as long as marking takes, or much longer.
                let us_max = if power { 60_000 } else { 600_000 };
                let cancel_us = rng.between(2_000, us_max);
                Fault::PackAgain { by: node, cancel_us, again_us: rng.between(1_000, us_max / 2) }
            }
            30 => Fault::RotMost { down_us },
            28 => Fault::Forge { node, messages: rng.between(3, 30) as u32 },
            _ => {
                let Some(node) = unlucky else { return (wait, None) };
                match which {
                    18 => {
                        let parts = [
                            DamageTarget::Data,
                            DamageTarget::Other,
                            DamageTarget::RaftLog,
                            DamageTarget::Promise,
                            DamageTarget::Table,
                        ];
                        let part = parts[rng.index(parts.len())];
                        Fault::Rot { node, part, down_us }
                    }
                    19 => Fault::AstrayWrite { node, down_us },
                    20 => Fault::Image { node },
                    21 => Fault::Rollback { node },
                    27 => {
                        let all = [
                            LostFile::RaftLog,
                            LostFile::RaftLog,
                            LostFile::RaftLogCopy,
                            LostFile::Promise,
                            LostFile::Identity,
                            LostFile::Link,
                            LostFile::Data,
                        ];
                        Fault::Lose { node, what: all[rng.index(all.len())], down_us }
                    }
                    _ => Fault::Replace { node },
                }
            }
        };
        (wait, Some(fault))
    }
}

impl Schedule {
    /// Flips bits in data files only, since a node reads its other files only at its start.
    pub fn live_rot(&self, rng: &mut Rng) -> Option<Fault> {
        let node = *self.unlucky.get(rng.index(self.unlucky.len()))?;
        let part = if rng.chance(750) { DamageTarget::Data } else { DamageTarget::Other };
        Some(Fault::LiveRot { node, part, bits: rng.between(1, 9) as u32 })
    }
}

fn ways(rng: &mut Rng, node: usize, other: usize, nodes: usize) -> Vec<(usize, usize)> {
    match rng.below(5) {
        0 => vec![(node, other)],
        1 => vec![(node, other), (other, node)],
        2 => (0..nodes).map(|peer| (node, peer)).collect(),
        3 => (0..nodes).map(|peer| (peer, node)).collect(),
        _ => (0..nodes).flat_map(|peer| [(peer, node), (node, peer)]).collect(),
    }
}

/// Random settings. Files have at most some hundred kilobytes and runs last for seconds, so the values are small too.
fn settings(rng: &mut Rng) -> Vec<(&'static str, String)> {
    let distance = |rng: &mut Rng| ("pack.min_distance", format!("{}s", rng.below(3)));
    let mut settings = match rng.below(20) {
        0..=2 => vec![("pack.garbage_share", rng.between(5, 60).to_string()), distance(rng)],
        3 | 4 => vec![("pack.bytes", format!("{}B", rng.between(2_000, 50_000))), distance(rng)],
        5 => vec![distance(rng)],
        6 => vec![("pack.hours", format!("{}-{}", rng.below(12), rng.between(12, 24)))],
        7 => vec![("pack.builders", rng.between(1, 4).to_string())],
        8 => vec![("pack.rate", format!("{}B", rng.between(100_000, 1_000_000)))],
        9 => vec![("keep.generations", rng.between(1, 4).to_string())],
        10 => vec![("keep.age", format!("{}s", rng.below(20)))],
        14 => vec![("turn.max", format!("{}s", rng.below(2)))],
        15..=19 => {
            let value = ["all", "local", "local", "majority"][rng.index(4)];
            vec![("durability", value.to_string())]
        }
        12 | 13 => vec![("pack.master", "hand_over".to_string())],
        _ => vec![("keep.bytes", format!("{}B", rng.between(10_000, 500_000)))],
    };
    if rng.chance(200) {
        settings.iter_mut().for_each(|(_, value)| *value = "default".to_string());
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_gets_random_values_or_is_listed_here() {
        let mut rng = Rng::new(1);
        let drawn: Vec<_> = (0..1000).flat_map(|_| settings(&mut rng)).collect();
        let all =
            packmaster_core::admin::listings::config::show("", &Default::default(), 1).settings;
        let mut never: Vec<_> = all.iter().map(|setting| setting.name.as_str()).collect();
        never.retain(|name| drawn.iter().all(|(other, _)| other != name));
        let listed = [
            "pack.on_low_space",
            "scrub.every",
            "scrub.rate",
            "repair.replaced_disk",
            "repair.replace_after",
            "archive.url",
            "archive.every",
            "archive.recipient",
            "archive.keep",
        ];
        assert_eq!(never, listed, "give a new setting values in `settings`");
    }
}
