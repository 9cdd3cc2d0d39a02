//! Eight clients that load and change the objects of a generated file without a pause, and note the time of every
//! answer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use cluster_tests::client::{Client, Committed, Loaded};
use cluster_tests::clock::monotonic;
use cluster_tests::cluster::Node;

const CLIENTS: usize = 8;
/// Loads between two commits of a client.
const LOADS: usize = 4;

/// The times of a request and of its answer, in seconds.
#[derive(Clone, Copy)]
pub struct Answer {
    pub begun: f64,
    pub told: f64,
}

/// Commits, loads, and errors.
type Told = (Vec<Answer>, Vec<Answer>, Vec<String>);

pub struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Told>>,
}

impl Load {
    pub fn start(nodes: &[Node], live: &[u64]) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let threads = (0..CLIENTS).map(|nth| {
            let to = nodes[nth % nodes.len()].durus;
            // Each client has objects that no other client stores.
            let own: Vec<u64> = live.iter().copied().skip(nth + 1).step_by(CLIENTS).collect();
            let stop = stop.clone();
            thread::spawn(move || work(to, nth, &own, &stop))
        });
        Load { stop: stop.clone(), threads: threads.collect() }
    }

    pub fn finish(self) -> (Vec<Answer>, Vec<Answer>, usize) {
        self.stop.store(true, Ordering::Relaxed);
        let (mut commits, mut loads, mut errors) = (Vec::new(), Vec::new(), 0);
        for thread in self.threads {
            let (stored, loaded, failed) = thread.join().expect("join a client thread");
            commits.extend(stored);
            loads.extend(loaded);
            errors += failed.len();
            failed.iter().for_each(|why| eprintln!("{why}"));
        }
        commits.sort_by(|a: &Answer, b| a.told.total_cmp(&b.told));
        (commits, loads, errors)
    }
}

fn work(to: SocketAddr, nth: usize, own: &[u64], stop: &AtomicBool) -> Told {
    let (mut commits, mut loads, mut errors) = (Vec::new(), Vec::new(), Vec::new());
    let mut client = Client::connect(to).expect("connect");
    let mut place = nth * 7919;
    while !stop.load(Ordering::Relaxed) {
        let mut last = None;
        for _ in 0..LOADS {
            place = (place + 104_729) % own.len();
            let begun = monotonic();
            match client.load(own[place]) {
                Ok(Loaded::Record(record)) => last = Some((own[place], record)),
                other => errors.push(format!("client {nth}: load of {}: {other:?}", own[place])),
            }
            loads.push(Answer { begun, told: monotonic() });
        }
        let Some((oid, mut record)) = last else { break };
        change(&mut record);
        let begun = monotonic();
        match client.commit(&[(oid, record)]) {
            Ok(Committed::Yes) => commits.push(Answer { begun, told: monotonic() }),
            Ok(Committed::Conflict) => errors.push(format!("client {nth}: a conflict")),
            Err(error) => {
                errors.push(format!("client {nth}: {error}"));
                break;
            }
        }
    }
    (commits, loads, errors)
}

/// Changes one letter of the text, so that length and references stay the same.
pub fn change(record: &mut [u8]) {
    let len = u32::from_be_bytes(record[8..12].try_into().expect("4 bytes")) as usize;
    // Four bytes of pickle follow the text.
    if let Some(letter) = record.get_mut(12 + len - 5) {
        *letter = b'a' + (*letter + 1) % 26;
    }
}

/// Quantile of unsorted values. 1.0 is the greatest value.
pub fn quantile_of(values: &[f64], quantile: f64) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    let place = ((values.len() as f64 * quantile).ceil() as usize).saturating_sub(1);
    values.get(place).copied().unwrap_or(f64::NAN)
}
