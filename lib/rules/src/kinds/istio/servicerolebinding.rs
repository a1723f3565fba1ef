//! ServiceRoleBinding (Istio 1.4): grants a ServiceRole to subjects.

use super::{IstioRules, basic_rules};
use crate::checks::istio::{read, v1alpha1_security};

const DEFINITION: &str = "io.istio.rbac.v1alpha1.ServiceRoleBinding";

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::binding),
    &["servicerolebindings"],
);
