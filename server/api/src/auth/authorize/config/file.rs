//! The serialized format of an AuthorizationConfiguration. Unknown fields are errors.

use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct File {
    pub api_version: String,
    pub kind: String,
    pub authorizers: Option<Vec<Authorizer>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Authorizer {
    pub r#type: String,
    pub name: String,
    pub webhook: Option<Webhook>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Webhook {
    pub timeout: Option<String>,
    #[serde(rename = "authorizedTTL")]
    pub authorized_ttl: Option<String>,
    pub cache_authorized_requests: Option<bool>,
    #[serde(rename = "unauthorizedTTL")]
    pub unauthorized_ttl: Option<String>,
    pub cache_unauthorized_requests: Option<bool>,
    pub subject_access_review_version: String,
    pub match_condition_subject_access_review_version: String,
    pub failure_policy: String,
    pub connection_info: ConnectionInfo,
    pub match_conditions: Option<Vec<MatchCondition>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ConnectionInfo {
    pub r#type: String,
    pub kube_config_file: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct MatchCondition {
    pub expression: String,
}
