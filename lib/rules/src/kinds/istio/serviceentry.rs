//! ServiceEntry: adds a service that is not a Kubernetes Service to the mesh.

use trireme_model::istio::ServiceEntrySpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{read, service_entry};
use crate::printing::Column;
use crate::printing::cells::as_json;

const DEFINITION: &str = "io.istio.networking.v1.ServiceEntry";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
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
