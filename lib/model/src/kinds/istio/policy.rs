//! Policy (Istio 1.4): the authentication that Services require of their clients.

use super::{IstioRules, Names, authentication, basic_rules};
use crate::kinds::row::Row;
use crate::validate::istio::{read, v1alpha1_security};

const NAMES: Names = Names {
    kind: "Policy",
    plural: "policies",
    singular: "policy",
    short: &[],
    storage: "/registry/authentication.istio.io/policies",
};
const DEFINITION: &str = "io.istio.authentication.v1alpha1.Policy";

pub static V1ALPHA1: Row = authentication(&NAMES, &RULES);

static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::policy),
    &["policies"],
);
