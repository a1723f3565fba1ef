//! PodMetrics: the CPU and memory usage of a pod's containers.

use serde_json::Value;
use trireme_model::meta;

use super::{columns, usage};
use crate::kinds::rules::{Grants, Rules};
use crate::printing::Column;
use crate::printing::cells::{list, string};

pub(in crate::kinds) struct PodMetrics;

impl Rules for PodMetrics {
    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let [cpu, memory] = usage(list(object, "containers").iter());
        let window = string(object, "window").into();
        vec![meta::name(object).into(), cpu, memory, window]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["pods"],
            ..Grants::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn table_sums_container_usage() {
        let object = json!({"metadata": {"name": "web"}, "window": "15.02s", "containers": [
            {"name": "a", "usage": {"cpu": "1500000n", "memory": "10Mi"}},
            {"name": "b", "usage": {"cpu": "1m", "memory": "2Mi"}}]});
        let row = PodMetrics.cells(&object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(row, ["web", "2500u", "12Mi", "15.02s"].map(Value::from));
    }
}
