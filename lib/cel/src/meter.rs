//! What evaluating costs, and the faults that end it.

use std::cell::Cell;

/// Why there is no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvalError {
    Error(String),
    /// It takes more work than an expression may cause.
    CostLimitExceeded,
}

impl EvalError {
    pub fn error(message: impl Into<String>) -> EvalError {
        EvalError::Error(message.into())
    }
}

/// Steps of real work that one evaluation may take: some tenths of a second. The costs that Kubernetes counts do not see
/// everything, for instance how large two values are that are found to be equal.
const MAX_WORK_STEPS: u64 = 10_000_000;
/// Bytes of text that are as much work as one step.
pub const BYTES_PER_STEP: usize = 64;
/// Bytes that the functions of one evaluation may fill. Kubernetes counts the costs of what goes into a function, so that a
/// cheap `replace` could otherwise make more than there is memory.
const MAX_ALLOCATED_BYTES: usize = 64 * 1024 * 1024;
/// About what an item of a list takes.
const ITEM_SIZE: usize = 64;

/// Counts what an evaluation costs.
#[derive(Debug)]
pub struct Meter {
    cost: Cell<u64>,
    cost_limit: u64,
    work: Cell<u64>,
    allocated: Cell<usize>,
}

impl Meter {
    pub fn new(cost_limit: u64) -> Meter {
        Meter {
            cost: Cell::new(0),
            cost_limit,
            work: Cell::new(0),
            allocated: Cell::new(0),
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

    pub fn charge(&self, cost: u64) -> Result<(), EvalError> {
        self.cost.set(self.cost.get().saturating_add(cost));
        if self.cost.get() > self.cost_limit {
            return Err(EvalError::CostLimitExceeded);
        }
        self.work(1)
    }

    pub fn work(&self, steps: u64) -> Result<(), EvalError> {
        self.work.set(self.work.get().saturating_add(steps));
        if self.work.get() > MAX_WORK_STEPS {
            return Err(EvalError::CostLimitExceeded);
        }
        Ok(())
    }
    /// Counts bytes that are about to be made.
    pub fn allocate(&self, bytes: usize) -> Result<(), EvalError> {
        self.allocated
            .set(self.allocated.get().saturating_add(bytes));
        if self.allocated.get() > MAX_ALLOCATED_BYTES {
            return Err(EvalError::CostLimitExceeded);
        }
        Ok(())
    }

    /// Counts items that are about to be put into a list.
    pub fn allocate_items(&self, count: usize) -> Result<(), EvalError> {
        self.allocate(count.saturating_mul(ITEM_SIZE))
    }
}
