//! Istio Gateway: an edge proxy through which traffic enters or leaves the mesh.

use trireme_model::istio::GatewaySpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{gateway, read};
use crate::printing::Column;

const DEFINITION: &str = "io.istio.networking.v1.Gateway";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<GatewaySpec>(DEFINITION, object, |object, report| {
            gateway::check(object, report);
        })
    },
    columns: &[Column::NAME, Column::CREATED],
    cells: |object| {
        vec![
            meta::name(object).into(),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["gateways"]),
};
