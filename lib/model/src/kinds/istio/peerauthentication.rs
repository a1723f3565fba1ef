//! PeerAuthentication: whether workloads require mTLS for inbound connections.

use super::{IstioRules, Names, grants, security};
use crate::istio::PeerAuthenticationSpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;
use crate::table::cells::as_json;
use crate::validate::istio::{peer_authentication, read};

const NAMES: Names = Names {
    kind: "PeerAuthentication",
    plural: "peerauthentications",
    singular: "peerauthentication",
    short: &["pa"],
    storage: "/registry/security.istio.io/peerauthentications",
};
const DEFINITION: &str = "io.istio.security.v1.PeerAuthentication";

pub static V1: Row = security(&NAMES, "v1", "io.istio.security.v1", None, &RULES);
pub static V1BETA1: Row = security(
    &NAMES,
    "v1beta1",
    "io.istio.security.v1beta1",
    Some(&V1),
    &RULES,
);

static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<PeerAuthenticationSpec>(DEFINITION, object, |object, report| {
            peer_authentication::check(&object.spec, report);
        })
    },
    columns: &[
        Column::NAME,
        Column::text("Mode", "The mTLS mode."),
        Column::CREATED,
    ],
    cells: |object| {
        vec![
            meta::name(object).into(),
            as_json(&object["spec"]["mtls"]["mode"]),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["peerauthentications"]),
};
