//! Sidecar: limits the configuration that the proxies of selected workloads receive.

use trireme_model::istio::SidecarSpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{read, sidecar};
use crate::printing::Column;

const DEFINITION: &str = "io.istio.networking.v1.Sidecar";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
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
