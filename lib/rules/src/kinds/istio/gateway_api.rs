//! The Kubernetes Gateway API kinds. Like Istio's kinds, they are built in and need no CRDs, but they look like custom
//! resources to clients.
//!
//! Istio and the Gateway API each define a kind named Gateway. API discovery lists the Gateway API kinds after Istio's,
//! so that `kubectl get gateway` resolves to Istio's Gateway.

mod defaults;

use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};

use super::grants;
use crate::checks::istio::{Report, gateway_api, gateway_route, read};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{as_json, list};

const PACKAGE: &str = "io.k8s.networking.gateway.v1";

/// The Gateway API kinds, which share one [`Rules`] implementation.
pub(in crate::kinds) enum GatewayApiKind {
    GatewayClass,
    Gateway,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
    TcpRoute,
    ReferenceGrant,
}

impl GatewayApiKind {
    fn report(&self, object: &Value) -> Report {
        let openapi_name = |kind: &str| format!("{PACKAGE}.{kind}");
        match self {
            GatewayApiKind::GatewayClass => {
                read(&openapi_name("GatewayClass"), object, gateway_api::class)
            }
            GatewayApiKind::Gateway => read(&openapi_name("Gateway"), object, gateway_api::gateway),
            GatewayApiKind::HttpRoute => read(
                &openapi_name("HTTPRoute"),
                object,
                gateway_route::http_or_grpc_route,
            ),
            GatewayApiKind::GrpcRoute => read(
                &openapi_name("GRPCRoute"),
                object,
                gateway_route::http_or_grpc_route,
            ),
            GatewayApiKind::TlsRoute => {
                read(&openapi_name("TLSRoute"), object, gateway_route::tls_route)
            }
            GatewayApiKind::TcpRoute => {
                read(&openapi_name("TCPRoute"), object, gateway_route::tcp_route)
            }
            GatewayApiKind::ReferenceGrant => {
                read(&openapi_name("ReferenceGrant"), object, gateway_api::grant)
            }
        }
    }
}

impl Rules for GatewayApiKind {
    fn default(&self, object: &mut Value) {
        let Some(spec) = object.get_mut("spec") else {
            return;
        };
        match self {
            GatewayApiKind::Gateway => defaults::gateway(spec),
            GatewayApiKind::HttpRoute => defaults::http_route(spec),
            GatewayApiKind::GrpcRoute | GatewayApiKind::TlsRoute | GatewayApiKind::TcpRoute => {
                defaults::route(spec)
            }
            GatewayApiKind::GatewayClass | GatewayApiKind::ReferenceGrant => {}
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn status_can_update_metadata(&self) -> bool {
        false
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        let pending = |name: &str| {
            json!({
                "type": name, "status": "Unknown", "reason": "Pending",
                "message": "Waiting for controller", "lastTransitionTime": "1970-01-01T00:00:00Z",
            })
        };
        match self {
            GatewayApiKind::GatewayClass => Some(json!({"conditions": [pending("Accepted")]})),
            GatewayApiKind::Gateway => {
                Some(json!({"conditions": [pending("Accepted"), pending("Programmed")]}))
            }
            _ => None,
        }
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        errors.extend(self.report(object).errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        let controller = &new["spec"]["controllerName"];
        if *controller != old["spec"]["controllerName"] {
            errors.push(FieldError::invalid(
                "spec.controllerName",
                controller.clone(),
                "field is immutable",
            ));
        }
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        self.report(object).warnings
    }

    fn columns(&self) -> Vec<Column<'_>> {
        let kind_specific = match self {
            GatewayApiKind::GatewayClass => vec![
                Column::text(
                    "Controller",
                    "The controller that manages Gateways of this class.",
                ),
                Column::text("Accepted", "Whether the controller has accepted the class."),
            ],
            GatewayApiKind::Gateway => vec![
                Column::text("Class", "The GatewayClass of the Gateway."),
                Column::text("Address", "The first address of the Gateway."),
                Column::text(
                    "Programmed",
                    "Whether the Gateway is configured in the data plane.",
                ),
            ],
            GatewayApiKind::TcpRoute | GatewayApiKind::ReferenceGrant => Vec::new(),
            _ => vec![Column::text(
                "Hostnames",
                "The hostnames that the route matches.",
            )],
        };
        [vec![Column::NAME], kind_specific, vec![Column::CREATED]].concat()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        let condition = |name: &str| {
            let found = list(status, "conditions")
                .iter()
                .find(|condition| condition["type"] == name);
            found.map_or(Value::Null, |condition| condition["status"].clone())
        };
        let kind_specific = match self {
            GatewayApiKind::GatewayClass => {
                vec![spec["controllerName"].clone(), condition("Accepted")]
            }
            GatewayApiKind::Gateway => vec![
                spec["gatewayClassName"].clone(),
                status["addresses"][0]["value"].clone(),
                condition("Programmed"),
            ],
            GatewayApiKind::TcpRoute | GatewayApiKind::ReferenceGrant => Vec::new(),
            _ => vec![as_json(&spec["hostnames"])],
        };
        [
            vec![meta::name(object).into()],
            kind_specific,
            vec![age(object, now)],
        ]
        .concat()
    }

    fn grants(&self) -> Grants {
        grants(match self {
            GatewayApiKind::GatewayClass => &[],
            GatewayApiKind::Gateway => &["gateways"],
            GatewayApiKind::HttpRoute => &["httproutes"],
            GatewayApiKind::GrpcRoute => &["grpcroutes"],
            GatewayApiKind::TlsRoute => &["tlsroutes"],
            GatewayApiKind::TcpRoute => &["tcproutes"],
            GatewayApiKind::ReferenceGrant => &["referencegrants"],
        })
    }
}
