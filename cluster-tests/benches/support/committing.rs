//! Times long work, and the commits of one client meanwhile.

use std::assert_matches;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use cluster_tests::client::{Client, Committed, Loaded};

/// After this time, a node has saved its index.
const SETTLE: Duration = Duration::from_secs(2);

pub fn settle() {
    rustix::fs::sync();
    sleep(SETTLE);
}

pub fn seconds(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64()
}

/// Returns the seconds of the work, and the milliseconds of the longest commit meanwhile or just after it.
pub fn while_committing(proxy: SocketAddr, work: impl FnOnce()) -> (f64, f64) {
    let mut client = Client::connect(proxy).expect("connect");
    let Ok(Loaded::Record(root)) = client.load(0) else { panic!("there is no root") };
    let mut commit =
        move || assert_matches!(client.commit(&[(0, root.clone())]), Ok(Committed::Yes));
    commit();
    settle();
    static IS_WORKING: AtomicBool = AtomicBool::new(false);
    IS_WORKING.store(true, Ordering::Relaxed);
    let writer = thread::spawn(move || {
        let mut longest: f64 = 0.0;
        while IS_WORKING.load(Ordering::Relaxed) {
            longest = longest.max(seconds(&mut commit));
            sleep(Duration::from_millis(10));
        }
        longest * 1e3
    });
    let took = seconds(work);
    // After a rebase, the node removes an old file.
    sleep(SETTLE);
    IS_WORKING.store(false, Ordering::Relaxed);
    (took, writer.join().expect("the client sees no error"))
}
