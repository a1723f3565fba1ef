//! VolumeAttachment: a request to a CSI driver to attach a volume to a node, and its result.

use serde_json::{Value, json};
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats};

use crate::checks::{check_immutable, volume};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::string;

pub(in crate::kinds) struct VolumeAttachment;

impl Rules for VolumeAttachment {
    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"attached": false}))
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            ("spec.nodeName", FieldFormat::SUBDOMAIN),
            ("spec.source.persistentVolumeName", FieldFormat::SUBDOMAIN),
            ("status.attachError.errorCode", FieldFormat::NotNegative),
            ("status.detachError.errorCode", FieldFormat::NotNegative),
        ];
        FORMATS
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        volume::driver(spec, "spec", "attacher", errors);
        if text(spec, "nodeName").is_empty() {
            errors.push(FieldError::required("spec.nodeName", ""));
        }
        let source = &spec["source"];
        let has_volume_name = !text(source, "persistentVolumeName").is_empty();
        match (has_volume_name, !source["inlineVolumeSpec"].is_null()) {
            (false, false) => {
                let detail =
                    "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
                errors.push(FieldError::required("spec.source", detail));
            }
            (true, true) => {
                let detail =
                    "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
                errors.push(FieldError::forbidden("spec.source", detail));
            }
            _ => {}
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["spec"], "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Attacher", "The CSI driver that attaches the volume."),
            Column::text("PV", "The PersistentVolume to attach."),
            Column::text("Node", "The node to attach the volume to."),
            Column::text("Attached", "Whether the volume is attached."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            meta::name(object).into(),
            string(spec, "attacher").into(),
            string(&spec["source"], "persistentVolumeName").into(),
            string(spec, "nodeName").into(),
            (object["status"]["attached"] == true).into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attacher_node_and_source_are_required_and_immutable() {
        let valid = json!({"metadata": {"name": "a"}, "spec": {
            "attacher": "disks.example.com", "nodeName": "n", "source": {"persistentVolumeName": "v"}}});
        let mut errors = Errors::new();
        VolumeAttachment.validate(&valid, &mut errors);
        assert_eq!(errors, []);
        let cells = VolumeAttachment.cells(&valid, jiff::Timestamp::UNIX_EPOCH);
        let shown = json!(["a", "disks.example.com", "v", "n", false]);
        assert_eq!(Value::from(cells[..5].to_vec()), shown);
        let mut other = valid.clone();
        other["spec"] = json!({"attacher": "", "nodeName": "", "source": {}});
        VolumeAttachment.validate(&other, &mut errors);
        VolumeAttachment.validate_update(&other, &valid, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        let expected = ["spec.attacher", "spec.nodeName", "spec.source", "spec"];
        assert_eq!(fields, expected);
    }
}
