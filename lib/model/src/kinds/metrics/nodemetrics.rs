//! NodeMetrics: the CPU and memory usage of a node.

use serde_json::Value;

use super::{GROUP, PACKAGE, columns, usage};
use crate::kinds::row::{GET_LIST, Row, grouped};
use crate::kinds::rules::{Grants, Rules};
use crate::meta;
use crate::table::Column;
use crate::table::cells::string;

pub static ROW: Row = Row {
    version: "v1beta1",
    namespaced: false,
    verbs: GET_LIST,
    ..grouped(GROUP, PACKAGE, "NodeMetrics", "nodes", "", "", &NodeMetrics)
};

struct NodeMetrics;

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
