//! `ProxyConfig`: settings for the proxies of new pods.

use serde_json::Value;

use super::{IstioRules, Names, basic_rules, row};
use crate::istio::proxy_config::ProxySettings;
use crate::kinds::row::Row;
use crate::validate::istio::read;

const NAMES: Names = Names {
    kind: "ProxyConfig",
    plural: "proxyconfigs",
    singular: "proxyconfig",
    short: &[],
    storage: "/registry/networking.istio.io/proxyconfigs",
};

pub static V1BETA1: Row = row(&NAMES, "v1beta1", "io.istio.networking.v1beta1", &RULES);

static RULES: IstioRules = basic_rules(
    |object| {
        read::<Value>(
            "io.istio.networking.v1beta1.ProxyConfig",
            object,
            |object, report| {
                report
                    .warnings
                    .extend(ProxySettings::default().apply_resource(&object.spec))
            },
        )
    },
    &["proxyconfigs"],
);
