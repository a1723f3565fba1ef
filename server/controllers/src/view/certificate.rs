//! The form in which the controllers' cache stores a CertificateSigningRequest (CSR).

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::certificates::conditions;
use trireme_model::typed::Typed;

#[derive(Clone, Debug)]
pub struct CsrSummary {
    pub metadata: ObjectMeta,
    pub signer: String,
    /// The CSR's condition types, each with its `lastUpdateTime`.
    pub conditions: BTreeMap<String, Option<Timestamp>>,
    pub is_issued: bool,
    /// The complete CertificateSigningRequest as JSON, which is needed to sign it.
    pub object: Value,
}

impl CsrSummary {
    pub fn has_condition(&self, condition: &str) -> bool {
        self.conditions.contains_key(condition)
    }
}

impl Typed for CsrSummary {
    fn read(value: Value) -> serde_json::Result<Self> {
        let text = |value: &Value, field: &str| value[field].as_str().unwrap_or("").to_owned();
        let entries = conditions(&value).iter().map(|condition| {
            let at = text(condition, "lastUpdateTime").parse().ok();
            (text(condition, "type"), at)
        });
        Ok(Self {
            metadata: ObjectMeta::read(value["metadata"].clone())?,
            signer: text(&value["spec"], "signerName"),
            conditions: entries.collect(),
            is_issued: !text(&value["status"], "certificate").is_empty(),
            object: value,
        })
    }
}
