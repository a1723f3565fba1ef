//! RequestAuthentication: the JWT issuers that workloads trust.

use super::{IstioRules, Names, basic_rules, security};
use crate::kinds::row::Row;
use crate::validate::istio::{read, request_authentication};

const NAMES: Names = Names {
    kind: "RequestAuthentication",
    plural: "requestauthentications",
    singular: "requestauthentication",
    short: &["ra"],
    storage: "/registry/security.istio.io/requestauthentications",
};
const DEFINITION: &str = "io.istio.security.v1.RequestAuthentication";

pub static V1: Row = security(&NAMES, "v1", "io.istio.security.v1", None, &RULES);
pub static V1BETA1: Row = security(
    &NAMES,
    "v1beta1",
    "io.istio.security.v1beta1",
    Some(&V1),
    &RULES,
);

static RULES: IstioRules = basic_rules(
    |object| {
        read(DEFINITION, object, |object, report| {
            request_authentication::check(&object.spec, report)
        })
    },
    &["requestauthentications"],
);
