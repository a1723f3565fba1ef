//! AuthorizationPolicy: access control for requests to workloads.

use super::{IstioRules, Names, grants, security};
use crate::istio::AuthorizationPolicySpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;
use crate::table::cells::as_json;
use crate::validate::istio::{authorization_policy, read};

const NAMES: Names = Names {
    kind: "AuthorizationPolicy",
    plural: "authorizationpolicies",
    singular: "authorizationpolicy",
    short: &["ap"],
    storage: "/registry/security.istio.io/authorizationpolicies",
};
const DEFINITION: &str = "io.istio.security.v1.AuthorizationPolicy";

pub static V1: Row = security(&NAMES, "v1", "io.istio.security.v1", None, &RULES);
pub static V1BETA1: Row = security(
    &NAMES,
    "v1beta1",
    "io.istio.security.v1beta1",
    Some(&V1),
    &RULES,
);

static RULES: IstioRules = IstioRules {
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
