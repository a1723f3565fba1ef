//! ConfigMap: text and binary configuration data for pods and other clients.

use serde_json::Value;
use trireme_model::istio::mesh_config::MeshConfig;
use trireme_model::scheduler::{self, Schedulers};
use trireme_model::status::{Errors, FieldError};
use trireme_model::{cluster_dns, local_path_provisioner, meta};

use crate::checks::content::{CONTENT_MAX_BYTES, check_key, decoded_bytes, entries, immutable};
use crate::kinds::rules::{Grants, Rules, age};
use crate::mesh_fields;
use crate::printing::{Column, cells};

pub(in crate::kinds) struct ConfigMap;

impl Rules for ConfigMap {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let mut total_bytes = 0;
        for (key, value) in entries(&object["data"]) {
            check_key(key, "data", errors);
            if !object["binaryData"][key.as_str()].is_null() {
                let detail = "duplicate of key present in binaryData";
                errors.push(FieldError::invalid(
                    format!("data[{key}]"),
                    key.as_str(),
                    detail,
                ));
            }
            total_bytes += value.as_str().map_or(0, str::len);
        }
        for (key, value) in entries(&object["binaryData"]) {
            check_key(key, "binaryData", errors);
            total_bytes += decoded_bytes(value).len();
        }
        if total_bytes > CONTENT_MAX_BYTES {
            errors.push(FieldError::too_long("[]", CONTENT_MAX_BYTES));
        }
        if let Some(Err(error)) = MeshConfig::text_of(object).map(MeshConfig::check) {
            errors.push(FieldError::invalid("data[mesh]", "", error.to_string()));
        }
        if let Some(options) = MeshConfig::text_of(object) {
            errors.extend(mesh_fields::check_mesh_config(options).0);
        }
        if scheduler::is_configuration(object) {
            errors.extend(Schedulers::from_config_map(object).1.errors);
        }
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        if let Some(options) = MeshConfig::text_of(object) {
            return mesh_fields::check_mesh_config(options).1;
        }
        if cluster_dns::is_configuration(object) {
            return cluster_dns::Rules::from_config_map(object).warnings;
        }
        if local_path_provisioner::is_configuration(object) {
            return local_path_provisioner::warnings(object);
        }
        match scheduler::is_configuration(object) {
            true => Schedulers::from_config_map(object).1.warnings,
            false => Vec::new(),
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        immutable(new, old, &["data", "binaryData"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Data", "The number of entries."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let count = cells::entries(object, "data") + cells::entries(object, "binaryData");
        vec![meta::name(object).into(), count.into(), age(object, now)]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["configmaps"],
            edit: &["configmaps"],
            ..Grants::default()
        }
    }
}
