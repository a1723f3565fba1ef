//! DestinationRule: the traffic policy that applies to a service after routing.

use super::{IstioRules, Names, grants, v1, v1alpha3, v1beta1};
use crate::istio::DestinationRuleSpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;
use crate::table::cells::as_json;
use crate::validate::istio::{destination_rule, read};

const NAMES: Names = Names {
    kind: "DestinationRule",
    plural: "destinationrules",
    singular: "destinationrule",
    short: &["dr"],
    storage: "/registry/networking.istio.io/destinationrules",
};
const DEFINITION: &str = "io.istio.networking.v1.DestinationRule";

pub static V1: Row = v1(&NAMES, &RULES);
pub static V1BETA1: Row = v1beta1(&NAMES, &RULES, &V1);
pub static V1ALPHA3: Row = v1alpha3(&NAMES, &RULES, &V1);

static RULES: IstioRules = IstioRules {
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
