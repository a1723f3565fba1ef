//! ClusterRbacConfig (Istio 1.4): selects the Services for which ServiceRoles are enforced.

use super::{IstioRules, basic_rules};
use crate::checks::istio::{read, v1alpha1_security};

const DEFINITION: &str = "io.istio.rbac.v1alpha1.ClusterRbacConfig";

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::config),
    &[],
);
