//! ClusterRbacConfig (Istio 1.4): selects the Services for which ServiceRoles are enforced.

use super::{IstioRules, Names, basic_rules, rbac};
use crate::kinds::row::Row;
use crate::validate::istio::{read, v1alpha1_security};

const NAMES: Names = Names {
    kind: "ClusterRbacConfig",
    plural: "clusterrbacconfigs",
    singular: "clusterrbacconfig",
    short: &[],
    storage: "/registry/rbac.istio.io/clusterrbacconfigs",
};
const DEFINITION: &str = "io.istio.rbac.v1alpha1.ClusterRbacConfig";

pub static V1ALPHA1: Row = Row {
    namespaced: false,
    ..rbac(&NAMES, &RULES)
};

static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::config),
    &[],
);
