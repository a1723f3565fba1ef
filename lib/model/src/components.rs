//! The built-in components that `--disable` can turn off, so that an add-on can take their place.

use std::fmt;
use std::str::FromStr;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Component {
    IngressGateway,
    EgressGateway,
    LoadBalancer,
    LocalStorage,
    MetricsApi,
    GatewayApi,
    Chaos,
}

#[derive(Debug, thiserror::Error)]
#[error("unknown component; expected one of: {}", Component::ALL.map(Component::name).join(", "))]
pub struct UnknownComponent;

impl Component {
    pub const ALL: [Component; 7] = [
        Component::IngressGateway,
        Component::EgressGateway,
        Component::LoadBalancer,
        Component::LocalStorage,
        Component::MetricsApi,
        Component::GatewayApi,
        Component::Chaos,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Component::IngressGateway => "ingress-gateway",
            Component::EgressGateway => "egress-gateway",
            Component::LoadBalancer => "load-balancer",
            Component::LocalStorage => "local-storage",
            Component::MetricsApi => "metrics-api",
            Component::GatewayApi => "gateway-api",
            Component::Chaos => "chaos",
        }
    }

    /// Returns the API group whose built-in kinds belong to the component.
    pub fn group(self) -> Option<&'static str> {
        match self {
            Component::LoadBalancer => Some(crate::kinds::metallb::GROUP),
            Component::MetricsApi => Some(crate::kinds::POD_METRICS.group()),
            Component::GatewayApi => Some(crate::kinds::gateway_api::GROUP),
            Component::Chaos => Some(crate::kinds::POD_CHAOS.group()),
            _ => None,
        }
    }
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Component {
    type Err = UnknownComponent;

    /// Also accepts the names that k3s has for the same components.
    fn from_str(text: &str) -> Result<Component, UnknownComponent> {
        match text.trim() {
            "traefik" => Ok(Component::IngressGateway),
            "servicelb" => Ok(Component::LoadBalancer),
            "metrics-server" => Ok(Component::MetricsApi),
            name => Component::ALL
                .into_iter()
                .find(|component| component.name() == name)
                .ok_or(UnknownComponent),
        }
    }
}
