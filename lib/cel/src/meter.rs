//! What evaluating costs, and the faults that end it.

use std::cell::Cell;

/// Why there is no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    Error(String),
    /// It takes more work than an expression may cause.
    Costly,
}

impl Fault {
    pub fn error(why: impl Into<String>) -> Fault {
        Fault::Error(why.into())
    }
}

/// Steps of real work that one evaluation may take: some tenths of a second. The costs that Kubernetes counts do not see
/// everything, for instance how large two values are that are found to be equal.
const WORK_MAX: u64 = 10_000_000;
/// Bytes of text that are as much work as one step.
pub const TEXT_STEP: usize = 64;
/// Bytes that the functions of one evaluation may fill. Kubernetes counts the costs of what goes into a function, so that a
/// cheap `replace` could otherwise make more than there is memory.
const MADE_MAX: usize = 64 * 1024 * 1024;
/// About what an item of a list takes.
const ITEM_SIZE: usize = 64;

/// Counts what an evaluation costs.
#[derive(Debug)]
pub struct Meter {
    cost: Cell<u64>,
    cost_max: u64,
    work: Cell<u64>,
    made: Cell<usize>,
}

impl Meter {
    pub fn new(cost_max: u64) -> Meter {
        Meter {
            cost: Cell::new(0),
            cost_max,
            work: Cell::new(0),
            made: Cell::new(0),
        }
    }

    /// Costs so far, as Kubernetes counts them.
    pub fn cost(&self) -> u64 {
        self.cost.get()
    }

    /// Steps of real work so far.
    pub fn steps(&self) -> u64 {
        self.work.get()
    }

    pub fn charge(&self, cost: u64) -> Result<(), Fault> {
        self.cost.set(self.cost.get().saturating_add(cost));
        if self.cost.get() > self.cost_max {
            return Err(Fault::Costly);
        }
        self.work(1)
    }

    pub fn work(&self, steps: u64) -> Result<(), Fault> {
        self.work.set(self.work.get().saturating_add(steps));
        if self.work.get() > WORK_MAX {
            return Err(Fault::Costly);
        }
        Ok(())
    }
    /// Counts bytes that are about to be made.
    pub fn make(&self, bytes: usize) -> Result<(), Fault> {
        self.made.set(self.made.get().saturating_add(bytes));
        if self.made.get() > MADE_MAX {
            return Err(Fault::Costly);
        }
        Ok(())
    }

    /// Counts items that are about to be put into a list.
    pub fn make_items(&self, count: usize) -> Result<(), Fault> {
        self.make(count.saturating_mul(ITEM_SIZE))
    }
}
