//! RuntimeClass: selects the container runtime handler of a pod and declares its overhead.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, metadata, name, scheduling};

use crate::checks::{check_immutable, resources};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::string;

pub(in crate::kinds) struct RuntimeClass;

impl Rules for RuntimeClass {
    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[("scheduling.tolerations", FieldFormat::Set)];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let handler = text(object, "handler");
        for problem in name::label(handler) {
            errors.push(FieldError::invalid("handler", handler, problem));
        }
        resources::amounts(&object["overhead"]["podFixed"], "overhead.podFixed", errors);
        let selector = &object["scheduling"]["nodeSelector"];
        metadata::labels(selector, "scheduling.nodeSelector", errors);
        let tolerations = &object["scheduling"]["tolerations"];
        scheduling::tolerations(tolerations, "scheduling.tolerations", errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["handler"], "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Handler", "The name of the runtime handler on the nodes."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            string(object, "handler").into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn handler_is_an_immutable_dns_label() {
        let class = |handler: &str| json!({"metadata": {"name": "c"}, "handler": handler});
        let mut errors = Errors::new();
        RuntimeClass.validate(&class("runc"), &mut errors);
        assert_eq!(errors, []);
        RuntimeClass.validate(&class("no handler"), &mut errors);
        RuntimeClass.validate_update(&class("a"), &class("b"), &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["handler", "handler"]);
    }
}
