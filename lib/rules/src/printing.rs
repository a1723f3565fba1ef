//! The columns and cells that the kinds' `kubectl get` tables share.

pub(crate) mod cells;
mod columns;
mod duration;
pub(crate) mod pod;

pub use columns::Column;
pub use duration::human_duration;
pub(crate) use duration::since;
pub use pod::{PodSummary, summarize as summarize_pod};
