//! VirtualService: routing rules for the requests to a host.

use super::{IstioRules, Names, grants, v1, v1alpha3, v1beta1};
use crate::istio::VirtualServiceSpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;
use crate::table::cells::as_json;
use crate::validate::istio::{read, virtual_service};

const NAMES: Names = Names {
    kind: "VirtualService",
    plural: "virtualservices",
    singular: "virtualservice",
    short: &["vs"],
    storage: "/registry/networking.istio.io/virtualservices",
};
const DEFINITION: &str = "io.istio.networking.v1.VirtualService";

pub static V1: Row = v1(&NAMES, &RULES);
pub static V1BETA1: Row = v1beta1(&NAMES, &RULES, &V1);
pub static V1ALPHA3: Row = v1alpha3(&NAMES, &RULES, &V1);

static RULES: IstioRules = IstioRules {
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
