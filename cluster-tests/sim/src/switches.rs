//! The switches of the busy world (`world::busy`). They are independent, so that load, slow parts and faults meet.
//!
//! Each seed draws the switches that are `None`. So this is a slow master among everything else:
//!
//! ```text
//! let slowdowns = vec![Slowdown::new(Place::Master, Part::Disk, mb(5), 0..30)];
//! Options::with_switches(Switches { slowdowns: Some(slowdowns), ..Switches::default() })
//! ```

use std::ops::Range;

use crate::physics::{SCALE, ThroughputLimits, mb};
use crate::rng::Rng;
use crate::{BusyWork, Options};

/// The sizes of the bulk writer's commits.
pub const COMMIT_BYTES: [u64; 4] =
    [300_000 / SCALE, 900_000 / SCALE, 4_000_000 / SCALE, 50_000_000 / SCALE];
/// What the bulk writer stores in a second, if it never has to wait.
pub const LOAD_BYTES_PER_S: u64 = mb(10);
/// The rates of slow parts, from an eighth of the load to four times the load.
const SLOW_BYTES_PER_S: [u64; 7] = [mb(10) / 8, mb(3), mb(5), mb(8), mb(12), mb(20), mb(40)];
const SECOND_US: u64 = 1_000_000;

/// What is fixed in a busy world. The default fixes nothing.
#[derive(Clone, Debug, Default)]
pub struct Switches {
    pub work: Option<BusyWork>,
    pub shape: Option<Shape>,
    /// The rate of all disks while they are not slow.
    pub disk_bytes_per_s: Option<u64>,
    pub commit_bytes: Option<u64>,
    /// The bulk writer and a reader use the first proxy, and the small writer the last one.
    pub proxies: Option<usize>,
    pub archives: Option<bool>,
    pub slowdowns: Option<Vec<Slowdown>>,
    pub outages: Option<Vec<Outage>>,
    pub restarts: Option<Vec<Restart>>,
}

/// The members of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    ThreeNodes,
    /// Two data nodes and a witness.
    Witness,
    OneNode,
}

/// A host, by its role at the moment when something happens to it. If no host has that role, nothing happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Master,
    /// Counted from 0, in the order of the nodes after the master.
    Slave(usize),
    Witness,
    Proxy(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Disk,
    /// Each connection to a node or proxy, for what this host sends.
    Uplink,
    /// The same for what it receives.
    Downlink,
}

/// A part that is slow for a while.
#[derive(Clone, Debug)]
pub struct Slowdown {
    pub place: Place,
    pub part: Part,
    pub bytes_per_s: u64,
    /// Counted from when the load is steady.
    pub during_us: Range<u64>,
}

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Kill,
    PowerFailure,
    Stop,
}

/// A process that ends, and starts again. A proxy is always killed, and its supervisor starts it at once.
#[derive(Clone, Debug)]
pub struct Outage {
    pub place: Place,
    pub ending: Ending,
    /// Counted from when the load is steady.
    pub during_us: Range<u64>,
}

/// A process that ends when it first reports this phase of a pack, and starts again.
#[derive(Clone, Copy, Debug)]
pub struct Restart {
    pub place: Place,
    pub phase: &'static str,
    pub ending: Ending,
    pub down_us: u64,
}

/// The course of a busy world, once its switches are drawn.
#[derive(Clone, Debug, Default)]
pub struct Course {
    /// `None`: the world draws it.
    pub commit_bytes: Option<u64>,
    /// Counted from when the load is steady.
    pub work_begins_us: u64,
    pub slowdowns: Vec<Slowdown>,
    pub outages: Vec<Outage>,
    pub restarts: Vec<Restart>,
}

impl Slowdown {
    pub fn new(place: Place, part: Part, bytes_per_s: u64, seconds: Range<u64>) -> Slowdown {
        Slowdown { place, part, bytes_per_s, during_us: in_us(seconds) }
    }

    fn draw(places: &[Place], rng: &mut Rng) -> Slowdown {
        let place = pick(places, rng);
        let part = match place {
            Place::Proxy(_) => pick(&[Part::Uplink, Part::Downlink], rng),
            _ => pick(&[Part::Disk, Part::Disk, Part::Uplink, Part::Downlink], rng),
        };
        let bytes_per_s = pick(&SLOW_BYTES_PER_S, rng);
        Slowdown { place, part, bytes_per_s, during_us: draw_period(15, &[2, 20, 40, 40], rng) }
    }
}

impl Outage {
    pub fn new(place: Place, ending: Ending, seconds: Range<u64>) -> Outage {
        Outage { place, ending, during_us: in_us(seconds) }
    }

    fn draw(places: &[Place], rng: &mut Rng) -> Outage {
        let ending = pick(&[Ending::Kill, Ending::Kill, Ending::PowerFailure, Ending::Stop], rng);
        Outage { place: pick(places, rng), ending, during_us: draw_period(30, &[1, 10, 25], rng) }
    }
}

impl Restart {
    fn draw(rng: &mut Rng) -> Restart {
        let place = pick(&[Place::Master, Place::Slave(0), Place::Slave(0), Place::Slave(1)], rng);
        let first = if place == Place::Master { "mark" } else { "wait" };
        Restart {
            place,
            phase: pick(&[first, "build", "verify", "rechain", "ready", "ready"], rng),
            ending: pick(&[Ending::Kill, Ending::PowerFailure, Ending::Stop], rng),
            down_us: pick(&[SECOND_US / 10, SECOND_US, 15 * SECOND_US], rng),
        }
    }
}

impl Shape {
    fn allows(self, work: BusyWork) -> bool {
        match work {
            BusyWork::PackBesideSlowSlave | BusyWork::Rebase | BusyWork::Promote => {
                self == Shape::ThreeNodes
            }
            // The ledger learns the states for a restore from the messages between nodes.
            BusyWork::Restore => self != Shape::OneNode,
            _ => true,
        }
    }

    /// The master is listed twice, so that it is hit as often as two slaves.
    fn places(self, proxies: usize) -> Vec<Place> {
        let others: &[Place] = match self {
            Shape::ThreeNodes => &[Place::Slave(0), Place::Slave(1)],
            Shape::Witness => &[Place::Slave(0), Place::Slave(0), Place::Witness],
            Shape::OneNode => &[],
        };
        let nodes = [Place::Master; 2].into_iter().chain(others.iter().copied());
        nodes.chain((0..proxies).map(Place::Proxy)).collect()
    }
}

impl Switches {
    /// Only the load, on three nodes. The seed draws the size of the commits and the rate of the disks.
    pub fn plain() -> Switches {
        Switches {
            work: Some(BusyWork::Load),
            shape: Some(Shape::ThreeNodes),
            disk_bytes_per_s: None,
            commit_bytes: None,
            proxies: Some(0),
            archives: Some(false),
            slowdowns: Some(Vec::new()),
            outages: Some(Vec::new()),
            restarts: Some(Vec::new()),
        }
    }

    /// A pack on three nodes, with a restart that the seed draws.
    pub fn pack_with_restart(seed: u64) -> Switches {
        let restarts = Some(vec![Restart::draw(&mut Rng::new(seed))]);
        Switches { work: Some(BusyWork::Pack), restarts, ..Switches::plain() }
    }

    /// An archive, and a slave whose disk or link is slower than the clients for a while. Either slave may be the
    /// archiver.
    pub fn lagging_slave(slave: usize, part: Part) -> Switches {
        let slowdown = Slowdown::new(Place::Slave(slave), part, mb(3), 0..28);
        Switches {
            commit_bytes: Some(COMMIT_BYTES[2]),
            archives: Some(true),
            slowdowns: Some(vec![slowdown]),
            ..Switches::plain()
        }
    }

    /// The same, and the other slave is down when the first one catches up. So the master has to archive.
    pub fn lagging_slave_and_dead_one(slave: usize) -> Switches {
        let outage = Outage::new(Place::Slave(1 - slave), Ending::Kill, 25..45);
        Switches { outages: Some(vec![outage]), ..Switches::lagging_slave(slave, Part::Disk) }
    }

    /// Sets what the switches determine, and leaves the rest of `options`.
    pub(crate) fn draw(&self, seed: u64, options: &Options) -> Options {
        // The run itself must not draw the same random numbers.
        let rng = &mut Rng::new(seed ^ 0x7377_6974_6368);
        let (shape, work) = self.draw_shape_and_work(rng);
        let is_slow = work == BusyWork::PackAtLowRate;
        let disk = mb(pick(if is_slow { &[20, 60, 200] } else { &[200, 100, 1000] }, rng));
        let commit_bytes = pick(&COMMIT_BYTES[..if is_slow { 3 } else { 4 }], rng);
        let proxies = self.proxies.unwrap_or(pick(&[0, 0, 0, 1, 1, 2], rng));
        let archives = self.archives.unwrap_or(rng.chance(300));
        let places = shape.places(proxies);
        let slowdowns = (0..pick(&[0, 1, 1, 2, 3], rng)).map(|_| Slowdown::draw(&places, rng));
        let slowdowns = Vec::from_iter(slowdowns);
        let outages = (0..pick(&[0, 0, 1, 1, 2, 3], rng)).map(|_| Outage::draw(&places, rng));
        let outages = Vec::from_iter(outages);
        let work_begins_us = rng.below(15 * SECOND_US);
        let restarts = Vec::from_iter((0..pick(&[0, 1, 1, 2], rng)).map(|_| Restart::draw(rng)));
        let course = Course {
            commit_bytes: Some(self.commit_bytes.unwrap_or(commit_bytes)),
            work_begins_us,
            restarts: self.restarts.clone().unwrap_or(restarts),
            slowdowns: self.slowdowns.clone().unwrap_or(slowdowns),
            outages: self.outages.clone().unwrap_or(outages),
        };
        let disk = self.disk_bytes_per_s.unwrap_or(disk);
        Options {
            busy: Some(work),
            course,
            nodes: if shape == Shape::OneNode { 1 } else { 3 },
            witness: shape == Shape::Witness,
            spares: usize::from(work == BusyWork::Join),
            proxies,
            archives,
            physics: options.physics.map(|physics| ThroughputLimits { disk, ..physics }),
            ..options.clone()
        }
    }

    fn draw_shape_and_work(&self, rng: &mut Rng) -> (Shape, BusyWork) {
        use BusyWork::*;
        let shapes = [Shape::ThreeNodes; 4].into_iter().chain([Shape::Witness, Shape::OneNode]);
        let shapes = shapes.filter(|shape| self.work.is_none_or(|work| shape.allows(work)));
        let shape = self.shape.unwrap_or(pick(&Vec::from_iter(shapes), rng));
        // `PackBesideSlowSlave` is a pack with one of the slowdowns.
        let works = [Pack, PackAtLowRate, PackOnBusyProcessors, Rebase, Join, Promote, Restore];
        let works = works.into_iter().chain([Load; 6]).filter(|work| shape.allows(*work));
        (shape, self.work.unwrap_or(pick(&Vec::from_iter(works), rng)))
    }
}

fn pick<T: Copy>(choices: &[T], rng: &mut Rng) -> T {
    choices[rng.index(choices.len())]
}

/// A period that begins within so many seconds, and is at most as long as one of `lengths_s`.
fn draw_period(begins_within_s: u64, lengths_s: &[u64], rng: &mut Rng) -> Range<u64> {
    let begins_us = rng.below(begins_within_s * SECOND_US);
    let length_us = pick(lengths_s, rng) * SECOND_US;
    begins_us..begins_us + rng.between(length_us / 4, length_us)
}

fn in_us(seconds: Range<u64>) -> Range<u64> {
    seconds.start * SECOND_US..seconds.end * SECOND_US
}
