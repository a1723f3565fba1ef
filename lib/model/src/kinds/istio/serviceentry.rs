//! ServiceEntry: adds a service that is not a Kubernetes Service to the mesh.

use super::{IstioRules, Names, grants, v1, v1alpha3, v1beta1};
use crate::istio::ServiceEntrySpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;
use crate::table::cells::as_json;
use crate::validate::istio::{read, service_entry};

const NAMES: Names = Names {
    kind: "ServiceEntry",
    plural: "serviceentries",
    singular: "serviceentry",
    short: &["se"],
    storage: "/registry/networking.istio.io/serviceentries",
};
const DEFINITION: &str = "io.istio.networking.v1.ServiceEntry";

pub static V1: Row = v1(&NAMES, &RULES);
pub static V1BETA1: Row = v1beta1(&NAMES, &RULES, &V1);
pub static V1ALPHA3: Row = v1alpha3(&NAMES, &RULES, &V1);

static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<ServiceEntrySpec>(DEFINITION, object, |object, report| {
            service_entry::check(&object.spec, object.namespace(), report);
        })
    },
    columns: &[
        Column::NAME,
        Column::text("Hosts", "The hosts of the service."),
        Column::text(
            "Location",
            "Whether the service is inside or outside the mesh.",
        ),
        Column::text("Resolution", "How the endpoints are resolved."),
        Column::CREATED,
    ],
    cells: |object| {
        let spec = &object["spec"];
        vec![
            meta::name(object).into(),
            as_json(&spec["hosts"]),
            as_json(&spec["location"]),
            as_json(&spec["resolution"]),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["serviceentries"]),
};
