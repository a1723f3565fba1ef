//! Telemetry: the metrics, access log and tracing settings of proxies.

use super::{IstioRules, basic_rules};
use crate::checks::istio::{read, telemetry};

const DEFINITION: &str = "io.istio.telemetry.v1.Telemetry";

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
    |object| {
        read(DEFINITION, object, |object, report| {
            telemetry::check(&object.spec, report)
        })
    },
    &["telemetries"],
);
