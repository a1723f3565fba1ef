//! NodeMetrics: the CPU and memory usage of a node.

use serde_json::Value;
use trireme_model::meta;

use super::{columns, usage};
use crate::kinds::rules::{Grants, Rules};
use crate::printing::Column;
use crate::printing::cells::string;

pub(in crate::kinds) struct NodeMetrics;

impl Rules for NodeMetrics {
    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let [cpu, memory] = usage(std::iter::once(object));
        let window = string(object, "window").into();
        vec![meta::name(object).into(), cpu, memory, window]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["nodes"],
            ..Grants::default()
        }
    }
}
