//! ServiceRoleBinding (Istio 1.4): grants a ServiceRole to subjects.

use super::{IstioRules, Names, basic_rules, rbac};
use crate::kinds::row::Row;
use crate::validate::istio::{read, v1alpha1_security};

const NAMES: Names = Names {
    kind: "ServiceRoleBinding",
    plural: "servicerolebindings",
    singular: "servicerolebinding",
    short: &[],
    storage: "/registry/rbac.istio.io/servicerolebindings",
};
const DEFINITION: &str = "io.istio.rbac.v1alpha1.ServiceRoleBinding";

pub static V1ALPHA1: Row = rbac(&NAMES, &RULES);

static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::binding),
    &["servicerolebindings"],
);
