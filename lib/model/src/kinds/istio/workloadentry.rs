//! WorkloadEntry: a mesh endpoint that is not a pod, such as a VM.

use super::{IstioRules, Names, grants, v1, v1alpha3, v1beta1};
use crate::istio::WorkloadEntrySpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;
use crate::table::cells::as_json;
use crate::validate::istio::{read, service_entry};

const NAMES: Names = Names {
    kind: "WorkloadEntry",
    plural: "workloadentries",
    singular: "workloadentry",
    short: &["we"],
    storage: "/registry/networking.istio.io/workloadentries",
};
const DEFINITION: &str = "io.istio.networking.v1.WorkloadEntry";

pub static V1: Row = v1(&NAMES, &RULES);
pub static V1BETA1: Row = v1beta1(&NAMES, &RULES, &V1);
pub static V1ALPHA3: Row = v1alpha3(&NAMES, &RULES, &V1);

static RULES: IstioRules = IstioRules {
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
