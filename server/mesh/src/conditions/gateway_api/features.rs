//! The features that a GatewayClass reports in `status.supportedFeatures`. The names are those of the Gateway API
//! conformance suite, which tests each listed feature.

use serde_json::{Value, json};

use crate::gateway::api::SHARED_CLASS;

const COMMON_FEATURES: [&str; 35] = [
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];
/// Gateway API conformance features that are only supported for a Gateway that has its own Service and proxy
/// Deployment.
const DEDICATED_FEATURES: [&str; 3] = [
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "GatewayStaticAddresses",
];

/// Returns `status.supportedFeatures` for a class, sorted as the API requires.
pub fn supported_features(name: &str) -> Value {
    let mut all = COMMON_FEATURES.to_vec();
    if name != SHARED_CLASS {
        all.extend(DEDICATED_FEATURES);
    }
    all.sort_unstable();
    all.into_iter().map(|name| json!({"name": name})).collect()
}
