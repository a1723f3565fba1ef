//! CSIDriver: describes how the cluster must attach and mount the volumes of a CSI driver.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};

use crate::checks::check_immutable;
use crate::defaulting::{child, default};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{list, or, string, strings};

const MODES: [&str; 2] = ["Ephemeral", "Persistent"];
const GROUP_POLICIES: [&str; 3] = ["File", "None", "ReadWriteOnceWithFSType"];
/// The minimum lifetime of a token that a CSIDriver requests. It is ten minutes, as for any service account token.
const MIN_TOKEN_SECONDS: i64 = 600;
/// The minimum interval at which a driver is polled for the node's volume limit.
const MIN_UPDATE_PERIOD_SECONDS: i64 = 10;

const SELINUX_MOUNT_WARNING: &str =
    "spec.seLinuxMount is ignored: nodes do not pass an SELinux context as a mount option";
const TOKEN_WARNING: &str = "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, \
    set to true to prevent possible logging of tokens in volume attributes";

pub(in crate::kinds) struct CsiDriver;

impl Rules for CsiDriver {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "attachRequired", true);
        for field in [
            "podInfoOnMount",
            "storageCapacity",
            "requiresRepublish",
            "seLinuxMount",
        ] {
            default(spec, field, false);
        }
        default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
        if spec
            .get("volumeLifecycleModes")
            .and_then(Value::as_array)
            .is_none_or(Vec::is_empty)
        {
            spec.insert("volumeLifecycleModes".to_owned(), json!(["Persistent"]));
        }
    }

    /// As in Kubernetes, a CSIDriver has no generation until its spec changes.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        if new["spec"] != old["spec"] {
            meta::set_generation(new, meta::generation(old) + 1);
        }
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        for mode in items(&spec["volumeLifecycleModes"]) {
            if !MODES.iter().any(|known| mode == known) {
                let path = "spec.volumeLifecycleModes";
                errors.push(FieldError::not_supported(path, mode.clone(), &MODES));
            }
        }

        let policy = text(spec, "fsGroupPolicy");
        if !GROUP_POLICIES.contains(&policy) {
            let path = "spec.fsGroupPolicy";
            errors.push(FieldError::not_supported(path, policy, &GROUP_POLICIES));
        }

        let mut audiences = BTreeSet::new();
        for (index, request) in items(&spec["tokenRequests"]).iter().enumerate() {
            let path = format!("spec.tokenRequests[{index}]");
            let audience = text(request, "audience");
            if !audiences.insert(audience) {
                errors.push(FieldError::duplicate(format!("{path}.audience"), audience));
            }
            if let Some(seconds) = request["expirationSeconds"].as_i64()
                && seconds < MIN_TOKEN_SECONDS
            {
                let detail = "may not specify a duration less than 10 minutes";
                let path = format!("{path}.expirationSeconds");
                errors.push(FieldError::invalid(path, seconds, detail));
            }
        }

        if !spec["serviceAccountTokenInSecrets"].is_null() && audiences.is_empty() {
            let detail = "may not be set when tokenRequests is not specified";
            let path = "spec.serviceAccountTokenInSecrets";
            errors.push(FieldError::forbidden(path, detail));
        }

        if let Some(seconds) = spec["nodeAllocatableUpdatePeriodSeconds"].as_i64()
            && seconds < MIN_UPDATE_PERIOD_SECONDS
        {
            let path = "spec.nodeAllocatableUpdatePeriodSeconds";
            let detail = "must be greater than or equal to 10 seconds";
            errors.push(FieldError::invalid(path, seconds, detail));
        }
    }

    /// Fields that existing volume mounts depend on are immutable. The other fields can change, because they are read
    /// again each time they are used.
    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        for field in ["attachRequired", "volumeLifecycleModes"] {
            check_immutable(new, old, &["spec", field], "field is immutable", errors);
        }
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        let spec = &object["spec"];
        let mut warnings = Vec::new();
        if spec["seLinuxMount"] == true {
            warnings.push(SELINUX_MOUNT_WARNING.to_owned());
        }
        let requests_tokens = !items(&spec["tokenRequests"]).is_empty();
        if requests_tokens && spec["serviceAccountTokenInSecrets"].is_null() {
            warnings.push(TOKEN_WARNING.to_owned());
        }
        warnings
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "AttachRequired",
                "Whether volumes must be attached to a node before mounting.",
            ),
            Column::text(
                "PodInfoOnMount",
                "Whether the driver receives pod information on mount.",
            ),
            Column::text(
                "StorageCapacity",
                "Whether scheduling considers the driver's storage capacity.",
            ),
            Column::text(
                "TokenRequests",
                "The audiences of the service account tokens that the driver receives.",
            ),
            Column::text(
                "RequiresRepublish",
                "Whether mounted volumes are republished periodically.",
            ),
            Column::text("Modes", "The supported volume lifecycle modes."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let is_set = |field: &str| Value::from(spec[field] == true);
        let audiences = match &spec["tokenRequests"] {
            Value::Null => "<unset>".to_owned(),
            _ => {
                let requests = list(spec, "tokenRequests").iter();
                let audiences: Vec<&str> = requests
                    .map(|request| string(request, "audience"))
                    .collect();
                audiences.join(",")
            }
        };
        vec![
            meta::name(object).into(),
            (spec["attachRequired"] != false).into(),
            is_set("podInfoOnMount"),
            is_set("storageCapacity"),
            audiences.into(),
            is_set("requiresRepublish"),
            or(&strings(spec, "volumeLifecycleModes").join(","), "<none>").into(),
            age(object, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn driver(spec: Value) -> Value {
        let mut object = json!({"metadata": {"name": "disks.example.com"}, "spec": spec});
        CsiDriver.default(&mut object);
        object
    }

    fn invalid_fields(object: &Value) -> Vec<String> {
        let mut errors = Errors::new();
        CsiDriver.validate(object, &mut errors);
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn driver_defaults_to_attach_and_persistent() {
        let plain = driver(json!({}));
        assert_eq!(invalid_fields(&plain), Vec::<String>::new());
        let cells = CsiDriver.cells(&plain, jiff::Timestamp::UNIX_EPOCH);
        let expected_cells = json!([
            "disks.example.com",
            true,
            false,
            false,
            "<unset>",
            false,
            "Persistent"
        ]);
        assert_eq!(Value::from(cells[..7].to_vec()), expected_cells);
        let mut errors = Errors::new();
        let other = driver(json!({"attachRequired": false, "podInfoOnMount": true}));
        CsiDriver.validate_update(&other, &plain, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["spec.attachRequired"]);
    }

    #[test]
    fn invalid_driver_reports_each_field() {
        let invalid = driver(json!({
            "volumeLifecycleModes": ["Eternal"], "fsGroupPolicy": "Any",
            "tokenRequests": [{"audience": "a"}, {"audience": "a", "expirationSeconds": 5}],
            "nodeAllocatableUpdatePeriodSeconds": 1,
        }));
        let expected = [
            "spec.volumeLifecycleModes",
            "spec.fsGroupPolicy",
            "spec.tokenRequests[1].audience",
            "spec.tokenRequests[1].expirationSeconds",
            "spec.nodeAllocatableUpdatePeriodSeconds",
        ];
        assert_eq!(invalid_fields(&invalid), expected);
        let tokens = driver(json!({"serviceAccountTokenInSecrets": true}));
        assert_eq!(
            invalid_fields(&tokens),
            ["spec.serviceAccountTokenInSecrets"]
        );
    }
}
