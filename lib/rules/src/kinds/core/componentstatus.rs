//! ComponentStatus: the health of the control plane components, computed on each read.

use serde_json::Value;
use trireme_model::meta;

use crate::kinds::rules::Rules;
use crate::printing::Column;
use crate::printing::cells::{list, string};

pub(in crate::kinds) struct ComponentStatus;

impl Rules for ComponentStatus {
    fn deprecation_warning(&self) -> Option<&str> {
        Some("v1 ComponentStatus is deprecated in v1.19+")
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Status", "Whether the component is healthy."),
            Column::text("Message", "The message from the health check."),
            Column::text("Error", "The error from the health check."),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let mut conditions = list(object, "conditions").iter();
        let healthy = conditions.find(|condition| condition["type"] == "Healthy");
        let healthy = healthy.unwrap_or(&Value::Null);
        let displayed = match string(healthy, "status") {
            "True" => "Healthy",
            "False" => "Unhealthy",
            _ => "Unknown",
        };
        vec![
            meta::name(object).into(),
            displayed.into(),
            string(healthy, "message").into(),
            string(healthy, "error").into(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn component_is_healthy_unhealthy_or_unknown() {
        let displayed = |status: &str| {
            let condition = json!({"type": "Healthy", "status": status, "message": "ok"});
            let object = json!({"metadata": {"name": "scheduler"}, "conditions": [condition]});
            ComponentStatus.cells(&object, jiff::Timestamp::UNIX_EPOCH)
        };
        assert_eq!(
            displayed("True"),
            ["scheduler", "Healthy", "ok", ""].map(Value::from)
        );
        assert_eq!(displayed("False")[1], "Unhealthy");
        assert_eq!(displayed("")[1], "Unknown");
    }
}
