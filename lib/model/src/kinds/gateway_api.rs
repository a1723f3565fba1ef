//! The kinds of the Kubernetes Gateway API.

use serde_json::Value;

use super::RuleSet;
use super::row::{Row, STATUS, grouped};

pub(crate) const GROUP: &str = "gateway.networking.k8s.io";
const PACKAGE: &str = "io.k8s.networking.gateway.v1";

macro_rules! row {
    ($kind:literal, $plural:literal, $singular:literal, $rules:expr) => {
        Row {
            categories: &["gateway-api"],
            subresources: &[STATUS],
            ..grouped(
                GROUP,
                PACKAGE,
                $kind,
                $plural,
                $singular,
                concat!("/registry/gateway.networking.k8s.io/", $plural),
                $rules,
            )
        }
    };
}

const fn v1beta1(stored: &'static Row) -> Row {
    Row {
        version: "v1beta1",
        package: "io.k8s.networking.gateway.v1beta1",
        stored: Some(stored),
        ..*stored
    }
}

pub static GATEWAY_CLASS: Row = Row {
    namespaced: false,
    short_names: &["gc"],
    ..row!(
        "GatewayClass",
        "gatewayclasses",
        "gatewayclass",
        RuleSet::GatewayClass
    )
};

pub static KUBERNETES_GATEWAY: Row = Row {
    short_names: &["gtw"],
    ..row!("Gateway", "gateways", "gateway", RuleSet::KubernetesGateway)
};

pub static GRPC_ROUTE: Row = row!("GRPCRoute", "grpcroutes", "grpcroute", RuleSet::GrpcRoute);

pub static HTTP_ROUTE: Row = row!("HTTPRoute", "httproutes", "httproute", RuleSet::HttpRoute);

pub static REFERENCE_GRANT: Row = Row {
    short_names: &["refgrant"],
    subresources: &[],
    ..row!(
        "ReferenceGrant",
        "referencegrants",
        "referencegrant",
        RuleSet::ReferenceGrant
    )
};

pub static TCP_ROUTE: Row = row!("TCPRoute", "tcproutes", "tcproute", RuleSet::TcpRoute);

pub static TLS_ROUTE: Row = row!("TLSRoute", "tlsroutes", "tlsroute", RuleSet::TlsRoute);

pub static GATEWAY_CLASS_V1BETA1: Row = v1beta1(&GATEWAY_CLASS);

pub static KUBERNETES_GATEWAY_V1BETA1: Row = v1beta1(&KUBERNETES_GATEWAY);

pub static HTTP_ROUTE_V1BETA1: Row = v1beta1(&HTTP_ROUTE);

pub static REFERENCE_GRANT_V1BETA1: Row = v1beta1(&REFERENCE_GRANT);

pub static TCP_ROUTE_V1ALPHA2: Row = Row {
    version: "v1alpha2",
    package: "io.k8s.networking.gateway.v1alpha2",
    ..v1beta1(&TCP_ROUTE)
};

pub static TLS_ROUTE_V1ALPHA2: Row = Row {
    version: "v1alpha2",
    package: "io.k8s.networking.gateway.v1alpha2",
    ..v1beta1(&TLS_ROUTE)
};

/// Returns true for a CRD of the Gateway API's experimental release channel.
pub fn is_experimental_crd(crd: &Value) -> bool {
    crate::meta::annotation(crd, "gateway.networking.k8s.io/channel") == Some("experimental")
}
