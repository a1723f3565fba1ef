//! EnvoyFilter: patches to the proxy configuration. Only rate limiting is supported.

use trireme_model::istio::EnvoyFilterSpec;
use trireme_model::meta;

use super::{IstioRules, grants};
use crate::checks::istio::{envoy_filter, read};
use crate::printing::Column;

const DEFINITION: &str = "io.istio.networking.v1alpha3.EnvoyFilter";

pub(in crate::kinds) static RULES: IstioRules = IstioRules {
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
