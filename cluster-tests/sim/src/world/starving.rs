//! The end of a run without faults: four fast clients of the master change one counter all the time. A slow client of
//! each node and proxy in turn changes that counter in a large commit, which takes longer than many fast commits. The
//! slow client must not starve. Afterwards it hangs, and must not block the others.

use super::World;
use crate::client::Client;
use crate::physics::LARGE_BYTES;

const FAST_CLIENTS: u64 = 4;
/// The number of attempts until a client counts as starving, plus some in which its reservations grow longer.
const ATTEMPTS_MAX: u64 = 16;
/// Time for these attempts, in microseconds.
const ATTEMPTS_US: u64 = 60_000_000;
/// Time in which others must commit although a client hangs, in microseconds: more than the longest reservation, and
/// less than they may wait for the master.
const HANGS_US: u64 = 5_000_000;

impl World {
    pub(super) fn last_starving(&mut self) {
        if !self.options.starving {
            return;
        }
        let master = self.ledger.master().expect("a healthy cluster has a master");
        let fast: Vec<usize> =
            (0..FAST_CLIENTS).map(|nth| self.contender(5000 + nth, master)).collect();
        for home in 0..self.hosts.len() + self.options.proxies {
            let slow = self.contender(6000 + home as u64, home);
            self.store_large(slow);
            self.hang(slow, &fast);
            self.clients[slow].quiet = true;
            self.turn(slow, 1000);
        }
        self.rest_equal();
    }

    fn contender(&mut self, id: u64, home: usize) -> usize {
        let mut client = Client::new(id);
        (client.probing, client.only_counter) = (Some(home), Some(0));
        self.clients.push(client);
        self.turn(self.clients.len() - 1, 1000);
        self.clients.len() - 1
    }

    fn store_large(&mut self, slow: usize) {
        self.until(self.now + ATTEMPTS_US, |world| {
            let client = &mut world.clients[slow];
            client.large_commit = LARGE_BYTES as usize;
            client.commits_here > 0 || client.commits_begun() > ATTEMPTS_MAX
        });
        let client = &self.clients[slow];
        assert!(
            client.commits_here > 0,
            "violated NoneStarves: c{} has not stored its large commit in {} attempts",
            client.id,
            client.commits_begun()
        );
        if client.commits_begun() > 1 {
            self.count("large commit stored after conflicts");
        }
    }

    /// Lets the slow client conflict again, perhaps often enough for a reservation, and then hang after a sync.
    fn hang(&mut self, slow: usize, fast: &[usize]) {
        let begun = self.clients[slow].commits_begun() + self.rng.between(1, 4);
        self.until(self.now + ATTEMPTS_US, |world| {
            let client = &mut world.clients[slow];
            client.large_commit = LARGE_BYTES as usize;
            client.commits_begun() >= begun && client.awaits_sync()
        });
        self.until(self.now + ATTEMPTS_US, |world| world.clients[slow].is_idle());
        // This cancels the client's next turn.
        self.clients[slow].turn += 1;
        let stored =
            |world: &World| fast.iter().map(|nth| world.clients[*nth].commits_here).sum::<u64>();
        let (before, since) = (stored(self), self.now);
        assert!(
            self.until(since + HANGS_US, |world| stored(world) > before + FAST_CLIENTS),
            "violated NoneStarves: no commit is stored while c{} hangs",
            self.clients[slow].id
        );
        if self.now - since > HANGS_US / 10 {
            self.count("commits have waited for a client that hangs");
        }
    }
}
