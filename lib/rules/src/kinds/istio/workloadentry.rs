//! WorkloadEntry: a mesh endpoint that is not a pod, such as a VM.

use trireme_model::istio::WorkloadEntrySpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{read, service_entry};
use crate::printing::Column;
use crate::printing::cells::as_json;

const DEFINITION: &str = "io.istio.networking.v1.WorkloadEntry";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<WorkloadEntrySpec>(DEFINITION, object, |object, report| {
            service_entry::endpoint(&object.spec, "spec", None, true, report);
        })
    },
    columns: &[
        Column::NAME,
        Column::CREATED,
        Column::text("Address", "The address of the endpoint."),
    ],
    cells: |object| {
        let spec = &object["spec"];
        vec![
            meta::name(object).into(),
            meta::creation_timestamp(object).into(),
            as_json(&spec["address"]),
        ]
    },
    grants: grants(&["workloadentries"]),
};
