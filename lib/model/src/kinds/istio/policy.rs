//! Policy: what Services ask of their clients, as Istio 1.4 says it.

use super::{Names, Networking, authentication, plain};
use crate::kinds::row::Row;
use crate::validate::istio::{former, read};

const NAMES: Names = Names {
    kind: "Policy",
    plural: "policies",
    singular: "policy",
    short: &[],
    storage: "/registry/authentication.istio.io/policies",
};
const DEFINITION: &str = "io.istio.authentication.v1alpha1.Policy";

pub static V1ALPHA1: Row = authentication(&NAMES, &RULES);

static RULES: Networking = plain(
    |object| read(DEFINITION, object, former::policy),
    &["policies"],
);
