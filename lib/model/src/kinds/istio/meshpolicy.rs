//! MeshPolicy (Istio 1.4): the authentication policy for Services that have no Policy of their own.

use super::{IstioRules, Names, authentication, basic_rules};
use crate::kinds::row::Row;
use crate::validate::istio::{read, v1alpha1_security};

const NAMES: Names = Names {
    kind: "MeshPolicy",
    plural: "meshpolicies",
    singular: "meshpolicy",
    short: &[],
    storage: "/registry/authentication.istio.io/meshpolicies",
};
const DEFINITION: &str = "io.istio.authentication.v1alpha1.MeshPolicy";

pub static V1ALPHA1: Row = Row {
    namespaced: false,
    ..authentication(&NAMES, &RULES)
};

static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::mesh_policy),
    &[],
);
