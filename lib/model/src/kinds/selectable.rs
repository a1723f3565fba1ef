//! The fields that field selectors can use for each kind, and their values.

use serde_json::Value;

use super::{Kind, Origin, RuleSet};

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

impl Kind {
    /// Returns the fields that field selectors can use, or `None` if the kind only supports selecting by name and
    /// namespace.
    pub fn selectable_fields(&self) -> Option<Vec<&str>> {
        match &self.0 {
            Origin::BuiltIn(row) => built_in_fields(row.rules).map(<[&str]>::to_vec),
            Origin::Custom(custom) => Some(custom.fields().iter().map(String::as_str).collect()),
        }
    }

    /// Maps a legacy field selector name to its current name.
    pub(crate) fn current_field_name<'a>(&self, field: &'a str) -> &'a str {
        match field {
            "spec.host" if self == super::POD => "spec.nodeName",
            field => field,
        }
    }

    /// Returns the value of a field for field selectors. Returns `None` if the value is simply the string at the
    /// field's path in the object.
    pub(crate) fn computed_field(&self, object: &Value, field: &str) -> Option<String> {
        let Origin::BuiltIn(row) = &self.0 else {
            return None;
        };
        let number = |value: &Value| value.as_i64().unwrap_or(0).to_string();
        let boolean = |value: &Value| value.as_bool().unwrap_or(false).to_string();
        match (row.rules, field) {
            (RuleSet::Event | RuleSet::EventsEvent, _) => event_field(object, field),
            (RuleSet::Job, "status.successful") => Some(number(&object["status"]["succeeded"])),
            (RuleSet::Node, "spec.unschedulable") => {
                Some(boolean(&object["spec"]["unschedulable"]))
            }
            (RuleSet::Pod, "spec.hostNetwork") => Some(boolean(&object["spec"]["hostNetwork"])),
            (RuleSet::Pod, "status.podIPs") => {
                Some(object["status"]["podIP"].as_str().unwrap_or("").to_owned())
            }
            (RuleSet::ReplicaSet | RuleSet::ReplicationController, "status.replicas") => {
                Some(number(&object["status"]["replicas"]))
            }
            _ => None,
        }
    }
}

fn built_in_fields(rules: RuleSet) -> Option<&'static [&'static str]> {
    Some(match rules {
        RuleSet::CertificateSigningRequest => &[NAME, "spec.signerName"],
        RuleSet::Event => &[
            "involvedObject.kind",
            "involvedObject.namespace",
            "involvedObject.name",
            "involvedObject.uid",
            "involvedObject.apiVersion",
            "involvedObject.resourceVersion",
            "involvedObject.fieldPath",
            "reason",
            "reportingComponent",
            "source",
            "type",
            NAME,
            NAMESPACE,
        ],
        RuleSet::EventsEvent => &[
            "regarding.kind",
            "regarding.namespace",
            "regarding.name",
            "regarding.uid",
            "regarding.apiVersion",
            "regarding.resourceVersion",
            "regarding.fieldPath",
            "reason",
            "reportingController",
            "type",
            NAME,
            NAMESPACE,
        ],
        RuleSet::Job => &[NAME, NAMESPACE, "status.successful"],
        RuleSet::Namespace => &[NAME, "status.phase"],
        RuleSet::Node => &[NAME, "spec.unschedulable"],
        RuleSet::Pod => &[
            NAME,
            NAMESPACE,
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "spec.hostNetwork",
            "status.phase",
            "status.podIP",
            "status.podIPs",
            "status.nominatedNodeName",
        ],
        RuleSet::ReplicaSet | RuleSet::ReplicationController => {
            &[NAME, NAMESPACE, "status.replicas"]
        }
        RuleSet::ResourceSlice => &[NAME, "spec.driver", "spec.nodeName", "spec.pool.name"],
        RuleSet::Secret => &[NAME, NAMESPACE, "type"],
        RuleSet::Service => &[NAME, NAMESPACE, "spec.clusterIP", "spec.type"],
        _ => return None,
    })
}

/// Returns the value of an Event's field for matching a field selector. The Event can be in the core/v1 or the
/// `events.k8s.io` format.
fn event_field(object: &Value, field: &str) -> Option<String> {
    let text = |path: &[&str]| {
        let value = path.iter().fold(object, |value, part| &value[*part]);
        value.as_str().filter(|text| !text.is_empty())
    };
    let paths: &[&[&str]] = match field {
        "source" => &[
            &["source", "component"],
            &["reportingComponent"],
            &["deprecatedSource", "component"],
            &["reportingController"],
        ],
        "reportingComponent" | "reportingController" => {
            &[&["reportingComponent"], &["reportingController"]]
        }
        field => {
            let (subject, name) = field.split_once('.')?;
            if subject != "involvedObject" && subject != "regarding" {
                return None;
            }
            let found = text(&["involvedObject", name]).or_else(|| text(&["regarding", name]));
            return Some(found.unwrap_or("").to_owned());
        }
    };
    let found = paths.iter().find_map(|path| text(path));
    Some(found.unwrap_or("").to_owned())
}
