//! VirtualService: routing rules for the requests to a host.

use trireme_model::istio::VirtualServiceSpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{read, virtual_service};
use crate::printing::Column;
use crate::printing::cells::as_json;

const DEFINITION: &str = "io.istio.networking.v1.VirtualService";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<VirtualServiceSpec>(DEFINITION, object, |object, report| {
            virtual_service::check(&object.spec, object.namespace(), report);
        })
    },
    columns: &[
        Column::NAME,
        Column::text(
            "Gateways",
            "The gateways and sidecars that use these routes.",
        ),
        Column::text("Hosts", "The destination hosts that the routes apply to."),
        Column::CREATED,
    ],
    cells: |object| {
        let spec = &object["spec"];
        vec![
            meta::name(object).into(),
            as_json(&spec["gateways"]),
            as_json(&spec["hosts"]),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["virtualservices"]),
};
