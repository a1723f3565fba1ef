//! ServiceRole (Istio 1.4): a set of permitted requests to Services.

use super::{IstioRules, Names, basic_rules, rbac};
use crate::kinds::row::Row;
use crate::validate::istio::{read, v1alpha1_security};

const NAMES: Names = Names {
    kind: "ServiceRole",
    plural: "serviceroles",
    singular: "servicerole",
    short: &[],
    storage: "/registry/rbac.istio.io/serviceroles",
};
const DEFINITION: &str = "io.istio.rbac.v1alpha1.ServiceRole";

pub static V1ALPHA1: Row = rbac(&NAMES, &RULES);

static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::role),
    &["serviceroles"],
);
