//! The type, the selector and the ports of a Service.

use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{Labels, Service};

impl<'a> Service<'a> {
    pub(crate) fn is_headless(&self) -> bool {
        self.spec.cluster_ip.as_deref() == Some("None")
    }

    pub(crate) fn is_external_name(&self) -> bool {
        self.spec.type_.as_deref() == Some("ExternalName")
    }

    pub(crate) fn publishes_unready_pods(&self) -> bool {
        self.spec.publish_not_ready_addresses == Some(true)
    }

    /// Returns the selector, unless it is empty.
    pub(crate) fn selector(&self) -> Option<&'a Labels> {
        self.spec
            .selector
            .as_ref()
            .filter(|selector| !selector.is_empty())
    }

    pub(crate) fn ports(&self) -> &'a [ServicePort] {
        self.spec.ports.as_deref().unwrap_or_default()
    }

    pub(crate) fn has_port(&self, number: impl Into<i64>) -> bool {
        let number = number.into();
        self.ports()
            .iter()
            .any(|port| i64::from(port.port) == number)
    }
}

pub(crate) fn is_tcp(protocol: &Option<String>) -> bool {
    matches!(protocol.as_deref(), None | Some("" | "TCP"))
}

pub(crate) fn target_port(port: &ServicePort) -> IntOrString {
    port.target_port
        .clone()
        .unwrap_or(IntOrString::Int(port.port))
}
