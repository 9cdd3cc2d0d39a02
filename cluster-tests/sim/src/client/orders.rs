//! Clients that a scenario directs step by step, and whose waits it measures.

use super::plans::Plan;
use super::{Client, RowTask, Todo};

/// One step of a transaction. Only `Sync` begins a new transaction.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    Sync,
    /// Reads this counter.
    Read(usize),
    /// Changes this counter, and commits.
    Change(usize),
    /// Commits, unless it only reads.
    Rows(RowTask),
}

/// The waits of a client that never pauses for long.
#[derive(Default)]
pub struct Pace {
    /// When the client sent its last message, in microseconds.
    pub asked_us: u64,
    /// How long each answer has taken, in microseconds.
    pub waits_us: Vec<u64>,
}

impl Client {
    /// From now on, the client only follows orders.
    pub fn await_orders(&mut self) {
        self.directed.get_or_insert_default();
    }

    pub fn has_open_transaction(&self) -> bool {
        self.connection.is_some() && !(self.is_idle() && self.has_ended_transaction)
    }

    /// Drops the root from the cache, so that the next order has to load something.
    pub fn forget_root(&mut self) {
        self.cache.remove(&0);
    }

    /// Gives an order. It is carried out, or has ended in a conflict, when `plans_are_done`.
    pub fn order(&mut self, order: Order) {
        match order {
            Order::Sync => {
                self.reads.clear();
                self.todo = Some(Todo::Sync);
            }
            Order::Rows(task) => self.plan = Some(Plan::Rows(task)),
            Order::Read(counter) => self.plan = Some(Plan::Read { counter }),
            Order::Change(a) => self.plan = Some(Plan::Count { a, b: None, read: a }),
        }
    }
}
