//! PodTemplate: a standalone template for pods.

use serde_json::Value;
use trireme_model::meta::{self, map_mut};
use trireme_model::selector::format_label_map;
use trireme_model::status::Errors;

use crate::checks::workload;
use crate::defaulting::template;
use crate::kinds::rules::{Grants, Rules};
use crate::printing::Column;
use crate::printing::cells::containers;

pub(in crate::kinds) struct PodTemplate;

impl Rules for PodTemplate {
    fn default(&self, object: &mut Value) {
        template(map_mut(object));
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        workload::template_of(object, "", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Containers", "The names of the containers in the template."),
            Column::text("Images", "The images of the containers in the template."),
            Column::text(
                "Pod Labels",
                "The labels of pods created from the template.",
            ),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let [names, images] = containers(object);
        let labels = &object["template"]["metadata"]["labels"];
        vec![
            meta::name(object).into(),
            names,
            images,
            format_label_map(labels).into(),
        ]
    }

    fn grants(&self) -> Grants {
        Grants::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn template_is_defaulted_and_validated() {
        let mut object = json!({"metadata": {"name": "t"}, "template": {
            "metadata": {"labels": {"app": "a"}}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}}});
        PodTemplate.default(&mut object);
        assert_eq!(object["template"]["spec"]["restartPolicy"], "Always");
        let mut errors = Errors::new();
        PodTemplate.validate(&object, &mut errors);
        assert_eq!(errors, []);
        let row = PodTemplate.cells(&object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(row, ["t", "c", "i:1", "app=a"].map(Value::from));
        object["template"]["spec"]["containers"] = json!([]);
        PodTemplate.validate(&object, &mut errors);
        assert_eq!(errors[0].field, "template.spec.containers");
    }
}
