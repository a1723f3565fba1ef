//! PeerAuthentication: whether workloads require mTLS for inbound connections.

use trireme_model::istio::PeerAuthenticationSpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{peer_authentication, read};
use crate::printing::Column;
use crate::printing::cells::as_json;

const DEFINITION: &str = "io.istio.security.v1.PeerAuthentication";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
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
