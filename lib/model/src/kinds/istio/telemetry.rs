//! Telemetry: the metrics, access log and tracing settings of proxies.

use super::{IstioRules, Names, basic_rules, row};
use crate::istio::TELEMETRY_GROUP;
use crate::kinds::row::Row;
use crate::validate::istio::{read, telemetry};

const NAMES: Names = Names {
    kind: "Telemetry",
    plural: "telemetries",
    singular: "telemetry",
    short: &[],
    storage: "/registry/telemetry.istio.io/telemetries",
};
const DEFINITION: &str = "io.istio.telemetry.v1.Telemetry";

pub static V1: Row = version("v1", "io.istio.telemetry.v1", None);
pub static V1ALPHA1: Row = version("v1alpha1", "io.istio.telemetry.v1alpha1", Some(&V1));

const fn version(name: &'static str, package: &'static str, stored: Option<&'static Row>) -> Row {
    Row {
        group: TELEMETRY_GROUP,
        categories: &["istio-io", "telemetry-istio-io"],
        stored,
        ..row(&NAMES, name, package, &RULES)
    }
}

static RULES: IstioRules = basic_rules(
    |object| {
        read(DEFINITION, object, |object, report| {
            telemetry::check(&object.spec, report)
        })
    },
    &["telemetries"],
);
