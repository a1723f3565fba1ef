//! EnvoyFilter: patches to the proxy configuration. Only rate limiting is supported.

use super::{IstioRules, Names, grants, row};
use crate::istio::EnvoyFilterSpec;
use crate::kinds::row::Row;
use crate::meta;
use crate::table::Column;

use crate::validate::istio::{envoy_filter, read};

const NAMES: Names = Names {
    kind: "EnvoyFilter",
    plural: "envoyfilters",
    singular: "envoyfilter",
    short: &[],
    storage: "/registry/networking.istio.io/envoyfilters",
};
const DEFINITION: &str = "io.istio.networking.v1alpha3.EnvoyFilter";

pub static V1ALPHA3: Row = row(&NAMES, "v1alpha3", "io.istio.networking.v1alpha3", &RULES);

static RULES: IstioRules = IstioRules {
    report: |object| {
        read::<EnvoyFilterSpec>(DEFINITION, object, |object, report| {
            envoy_filter::check(&object.spec, report);
        })
    },
    columns: &[Column::NAME, Column::CREATED],
    cells: |object| {
        vec![
            meta::name(object).into(),
            meta::creation_timestamp(object).into(),
        ]
    },
    grants: grants(&["envoyfilters"]),
};
