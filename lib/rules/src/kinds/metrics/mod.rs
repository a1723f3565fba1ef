//! Kinds of the group `metrics.k8s.io`. They are computed from node measurements and never stored.

use serde_json::Value;
use trireme_model::quantity::Quantity;

use crate::printing::Column;
use crate::printing::cells::string;

pub(super) mod nodemetrics;
pub(super) mod podmetrics;

const RESOURCES: [&str; 2] = ["cpu", "memory"];

fn columns() -> Vec<Column<'static>> {
    vec![
        Column::NAME,
        Column::text("cpu", "CPU usage in cores."),
        Column::text("memory", "Memory working set in bytes."),
        Column::text("Window", "The measurement interval."),
    ]
}

/// Sums the `usage` fields of the given containers or nodes, and returns the CPU and memory totals as table cells, in
/// that order.
fn usage<'a>(items: impl Iterator<Item = &'a Value> + Clone) -> [Value; 2] {
    RESOURCES.map(|resource| {
        let parts = items.clone().map(|item| string(&item["usage"], resource));
        let parts = parts.filter_map(|text| Quantity::parse(text).ok());
        let sum = parts.fold(Quantity::ZERO, Quantity::add);
        sum.to_string().into()
    })
}
