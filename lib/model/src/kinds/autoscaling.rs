//! The kinds of the API group `autoscaling`.

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub static HORIZONTAL_POD_AUTOSCALER: Row = Row {
    version: "v2",
    short_names: &["hpa"],
    categories: &["all"],
    subresources: &[STATUS],
    ..grouped(
        "autoscaling",
        "io.k8s.api.autoscaling.v2",
        "HorizontalPodAutoscaler",
        "horizontalpodautoscalers",
        "horizontalpodautoscaler",
        "/registry/autoscaling/horizontalpodautoscalers",
        RuleSet::HorizontalPodAutoscaler,
    )
};

pub static HORIZONTAL_POD_AUTOSCALER_V1: Row = Row {
    short_names: &["hpa"],
    categories: &["all"],
    subresources: &[STATUS],
    stored: Some(&HORIZONTAL_POD_AUTOSCALER),
    ..grouped(
        "autoscaling",
        "io.k8s.api.autoscaling.v1",
        "HorizontalPodAutoscaler",
        "horizontalpodautoscalers",
        "horizontalpodautoscaler",
        "/registry/autoscaling/horizontalpodautoscalers",
        RuleSet::HorizontalPodAutoscalerV1,
    )
};
