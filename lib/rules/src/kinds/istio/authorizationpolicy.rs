//! AuthorizationPolicy: access control for requests to workloads.

use trireme_model::istio::AuthorizationPolicySpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{authorization_policy, read};
use crate::printing::Column;
use crate::printing::cells::as_json;

const DEFINITION: &str = "io.istio.security.v1.AuthorizationPolicy";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<AuthorizationPolicySpec>(DEFINITION, object, |object, report| {
            authorization_policy::check(&object.spec, report);
        })
    },
    columns: &[
        Column::NAME,
        Column::text("Action", "The action taken on matching requests."),
        Column::CREATED,
    ],
    cells: |object| {
        vec![
            meta::name(object).into(),
            as_json(&object["spec"]["action"]),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["authorizationpolicies"]),
};
