//! Tests of the network feed, from objects to a node's view.

mod convergence;
mod fixture;
mod records;
mod transfer;
