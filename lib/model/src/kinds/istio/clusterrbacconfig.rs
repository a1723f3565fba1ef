//! ClusterRbacConfig: which Services go by ServiceRoles, as Istio 1.4 says it.

use super::{IstioRules, Names, plain, rbac};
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

static RULES: IstioRules = plain(
    |object| read(DEFINITION, object, v1alpha1_security::config),
    &[],
);
