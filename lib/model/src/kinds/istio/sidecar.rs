//! Sidecar: limits the configuration that the proxies of selected workloads receive.

use super::{IstioRules, Names, grants, v1, v1alpha3, v1beta1};
use crate::istio::SidecarSpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;

use crate::validate::istio::{read, sidecar};

const NAMES: Names = Names {
    kind: "Sidecar",
    plural: "sidecars",
    singular: "sidecar",
    short: &[],
    storage: "/registry/networking.istio.io/sidecars",
};
const DEFINITION: &str = "io.istio.networking.v1.Sidecar";

pub static V1: Row = v1(&NAMES, &RULES);
pub static V1BETA1: Row = v1beta1(&NAMES, &RULES, &V1);
pub static V1ALPHA3: Row = v1alpha3(&NAMES, &RULES, &V1);

static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<SidecarSpec>(DEFINITION, object, |object, report| {
            sidecar::check(&object.spec, object.namespace(), report);
        })
    },
    columns: &[Column::NAME, Column::CREATED],
    cells: |object| {
        vec![
            meta::name(object).into(),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["sidecars"]),
};
