//! Policy (Istio 1.4): the authentication that Services require of their clients.

use super::{IstioRules, basic_rules};
use crate::checks::istio::{read, v1alpha1_security};

const DEFINITION: &str = "io.istio.authentication.v1alpha1.Policy";

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
    |object| read(DEFINITION, object, v1alpha1_security::policy),
    &["policies"],
);
