//! Kinds of the group `autoscaling`.

pub(super) mod horizontalpodautoscaler;
pub(super) mod horizontalpodautoscaler_v1;
