//! Evaluation errors, and the meter that enforces the cost, work and memory limits of an evaluation.

use std::cell::Cell;

/// An error that prevents an expression from producing a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EvalError {
    /// An operation failed, with cel-go's message.
    Error(String),
    /// No overload of a function or operator accepts the argument types, with cel-go's message.
    NoSuchOverload(String),
    /// The evaluation exceeded its cost, work or memory limit.
    CostLimitExceeded,
}

impl EvalError {
    pub fn error(message: impl Into<String>) -> EvalError {
        EvalError::Error(message.into())
    }
}

/// Maximum amount of work in one CEL evaluation, in steps (small units of CPU time). An evaluation takes a few tenths
/// of a second to reach this limit. The limit is needed because the Kubernetes cost model does not count some work,
/// such as the deep comparison of two large, equal values.
const MAX_WORK_STEPS: u64 = 10_000_000;
/// Number of string bytes that a CEL evaluation can process for one step of its work limit, `MAX_WORK_STEPS`.
pub const BYTES_PER_STEP: usize = 64;
/// Maximum number of bytes that functions may allocate in one evaluation. Kubernetes computes the cost of a function
/// from its inputs, not its output, so without this limit a low-cost `replace` call could exhaust memory.
const MAX_ALLOCATED_BYTES: usize = 64 * 1024 * 1024;
/// Approximate size of a list item in bytes, used to count lists toward the memory limit of a CEL evaluation.
const ITEM_SIZE: usize = 64;

/// Tracks the cost, work and allocations of an evaluation.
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

    /// Returns the cost so far, in Kubernetes cost units.
    pub fn cost(&self) -> u64 {
        self.cost.get()
    }

    /// Returns the number of steps that this evaluation has used of its work limit, `MAX_WORK_STEPS`.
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
    /// Counts `bytes` toward the evaluation's memory limit before they are allocated. Fails if the limit is exceeded.
    pub fn allocate(&self, bytes: usize) -> Result<(), EvalError> {
        self.allocated
            .set(self.allocated.get().saturating_add(bytes));
        if self.allocated.get() > MAX_ALLOCATED_BYTES {
            return Err(EvalError::CostLimitExceeded);
        }
        Ok(())
    }

    /// Counts `count` list items toward the evaluation's memory limit before they are allocated. Fails if the limit is
    /// exceeded.
    pub fn allocate_items(&self, count: usize) -> Result<(), EvalError> {
        self.allocate(count.saturating_mul(ITEM_SIZE))
    }
}
