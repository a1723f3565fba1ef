//! Istio Gateway: an edge proxy through which traffic enters or leaves the mesh.

use super::{IstioRules, Names, grants, v1, v1alpha3, v1beta1};
use crate::istio::GatewaySpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;

use crate::validate::istio::{gateway, read};

const NAMES: Names = Names {
    kind: "Gateway",
    plural: "gateways",
    singular: "gateway",
    short: &["gw"],
    storage: "/registry/networking.istio.io/gateways",
};
const DEFINITION: &str = "io.istio.networking.v1.Gateway";

pub static V1: Row = v1(&NAMES, &RULES);
pub static V1BETA1: Row = v1beta1(&NAMES, &RULES, &V1);
pub static V1ALPHA3: Row = v1alpha3(&NAMES, &RULES, &V1);

static RULES: IstioRules = IstioRules {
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
