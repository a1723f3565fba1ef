//! RequestAuthentication: the JWT issuers that workloads trust.

use super::{IstioRules, basic_rules};
use crate::checks::istio::{read, request_authentication};

const DEFINITION: &str = "io.istio.security.v1.RequestAuthentication";

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
    |object| {
        read(DEFINITION, object, |object, report| {
            request_authentication::check(&object.spec, report)
        })
    },
    &["requestauthentications"],
);
