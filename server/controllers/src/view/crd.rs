//! The form in which the controllers' cache stores a CustomResourceDefinition. It omits the schemas, which make up most
//! of a CRD's size.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::typed::Typed;
use trireme_model::validate;

#[derive(Clone, Debug)]
pub struct CrdSummary {
    pub metadata: ObjectMeta,
    pub group: String,
    /// The requested names, from `spec.names`.
    pub names: Value,
    /// The status, with the accepted names and the conditions.
    pub status: Value,
    /// True if the conversion webhook's `caBundle` is invalid.
    pub invalid_ca_bundle: bool,
    /// Status, reason and message of the API approval condition, for a CRD in a protected Kubernetes group.
    pub approval: Option<(&'static str, &'static str, String)>,
}

impl CrdSummary {
    pub fn condition(&self, kind: &str) -> Option<&Value> {
        let conditions = self.status.get("conditions")?.as_array()?;
        conditions
            .iter()
            .find(|condition| condition["type"] == kind)
    }

    pub fn is_condition_true(&self, condition: &str) -> bool {
        self.condition(condition)
            .is_some_and(|condition| condition["status"] == "True")
    }
}

impl Typed for CrdSummary {
    fn read(mut value: Value) -> serde_json::Result<Self> {
        let approval = validate::definition_approval(&value);
        let spec = &value["spec"];
        let bundle = &spec["conversion"]["webhook"]["clientConfig"]["caBundle"];
        let bundle = bundle.as_str().filter(|bundle| !bundle.is_empty());
        let invalid_ca_bundle = bundle.is_some_and(|bundle| !validate::is_bundle(bundle));
        let group = spec["group"].as_str().unwrap_or_default().to_owned();
        let mut names = spec["names"].clone();
        if let Some(names) = names.as_object_mut() {
            names.retain(|_, name| !name.is_null());
        }
        Ok(Self {
            metadata: ObjectMeta::read(value["metadata"].take())?,
            group,
            names,
            status: value["status"].take(),
            invalid_ca_bundle,
            approval,
        })
    }
}
