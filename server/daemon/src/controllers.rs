//! The I/O of the scheduler and the controllers: their informer, their control loop, and the execution of their writes.

pub(crate) mod api_endpoints;
pub(crate) mod autoscaler_metrics;
pub(crate) mod chaos;
pub(crate) mod control_loop;
pub(crate) mod csr_signer;
pub(crate) mod event;
pub(crate) mod execute;
pub(crate) mod informer;
