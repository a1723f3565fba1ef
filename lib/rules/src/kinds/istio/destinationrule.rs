//! DestinationRule: the traffic policy that applies to a service after routing.

use trireme_model::istio::DestinationRuleSpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{destination_rule, read};
use crate::printing::Column;
use crate::printing::cells::as_json;

const DEFINITION: &str = "io.istio.networking.v1.DestinationRule";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<DestinationRuleSpec>(DEFINITION, object, |object, report| {
            destination_rule::check(&object.spec, object.namespace(), report);
        })
    },
    columns: &[
        Column::NAME,
        Column::text("Host", "The service that the traffic policy applies to."),
        Column::CREATED,
    ],
    cells: |object| {
        let spec = &object["spec"];
        vec![
            meta::name(object).into(),
            as_json(&spec["host"]),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["destinationrules"]),
};
