//! `ProxyConfig`: settings for the proxies of new pods.

use serde_json::Value;
use trireme_model::istio::proxy_config::ProxySettings;

use super::{IstioRules, basic_rules};
use crate::checks::istio::read;

pub(in crate::kinds) static RULES: IstioRules = basic_rules(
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
