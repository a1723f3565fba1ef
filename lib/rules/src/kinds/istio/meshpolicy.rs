//! MeshPolicy (Istio 1.4): the authentication policy for Services that have no Policy of their own.

use super::{IstioRules, basic_rules};
use crate::checks::istio::{read, v1alpha1_security};

const DEFINITION: &str = "io.istio.authentication.v1alpha1.MeshPolicy";

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::mesh_policy),
    &[],
);
