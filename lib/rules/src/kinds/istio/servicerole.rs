//! ServiceRole (Istio 1.4): a set of permitted requests to Services.

use super::{IstioRules, basic_rules};
use crate::checks::istio::{read, v1alpha1_security};

const DEFINITION: &str = "io.istio.rbac.v1alpha1.ServiceRole";

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::role),
    &["serviceroles"],
);
