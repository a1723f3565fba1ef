//! Which families of addresses a workload has. It is told of those alone: what it cannot reach is no service to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::proto::{address, cluster::cluster::DnsLookupFamily, core, listener};
use crate::service::{ANY_ADDRESS, Service};
use crate::view::View;
use crate::workload::Workload;

/// [`ANY_ADDRESS`] of IPv6.
const ANY_ADDRESS_IPV6: &str = "::";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub fn of(address: &str) -> Family {
        match address.contains(':') {
            true => Family::Ipv6,
            false => Family::Ipv4,
        }
    }

    /// As the API calls it. Endpoints that are names go with IPv4.
    pub fn named(name: &str) -> Family {
        match name {
            "IPv6" => Family::Ipv6,
            _ => Family::Ipv4,
        }
    }
}

/// See the module's page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Families {
    #[default]
    Ipv4,
    Ipv4First,
    Ipv6First,
    Ipv6,
}

impl Families {
    /// The first is that of the address by which it introduces itself; of a second its pod knows.
    pub fn of(view: &View, workload: &Workload) -> Families {
        match (
            Family::of(&workload.address),
            second_address(view, workload),
        ) {
            (Family::Ipv4, None) => Families::Ipv4,
            (Family::Ipv4, Some(_)) => Families::Ipv4First,
            (Family::Ipv6, Some(_)) => Families::Ipv6First,
            (Family::Ipv6, None) => Families::Ipv6,
        }
    }

    pub fn in_order(self) -> &'static [Family] {
        match self {
            Families::Ipv4 => &[Family::Ipv4],
            Families::Ipv4First => &[Family::Ipv4, Family::Ipv6],
            Families::Ipv6First => &[Family::Ipv6, Family::Ipv4],
            Families::Ipv6 => &[Family::Ipv6],
        }
    }

    /// Which addresses of a name are used.
    pub fn lookup(self) -> DnsLookupFamily {
        match self {
            Families::Ipv4 => DnsLookupFamily::V4Only,
            Families::Ipv4First => DnsLookupFamily::V4Preferred,
            // Envoy's word for preferring IPv6.
            Families::Ipv6First => DnsLookupFamily::Auto,
            Families::Ipv6 => DnsLookupFamily::V6Only,
        }
    }

    /// Leaves to Kubernetes' Services the families that they share with these, in the order of these; one that shares none
    /// goes.
    pub fn narrow(self, services: &mut BTreeMap<String, Arc<Service>>) {
        services.retain(|_, service| {
            let own = &service.families;
            let shared = self.in_order().iter().filter(|family| own.contains(family));
            if shared.clone().eq(own) {
                return true;
            }
            let families: Vec<Family> = shared.copied().collect();
            let addresses = families.iter().flat_map(|family| {
                let all = service.addresses.iter();
                all.filter(|address| Family::of(address) == *family)
                    .cloned()
            });
            *service = Arc::new(Service {
                addresses: addresses.collect(),
                families,
                ..Service::clone(service)
            });
            !service.families.is_empty()
        });
    }

    /// Has a listener for any address listen in each family. It keeps its name.
    pub fn widen(self, listener: &mut listener::Listener) {
        use core::address::Address::SocketAddress;
        use core::socket_address::PortSpecifier::PortValue;
        let Some(SocketAddress(socket)) =
            listener.address.as_mut().and_then(|it| it.address.as_mut())
        else {
            return;
        };
        let (ANY_ADDRESS, Some(PortValue(port))) =
            (socket.address.as_str(), &socket.port_specifier)
        else {
            return;
        };
        match self {
            Families::Ipv4 => {}
            Families::Ipv6 => ANY_ADDRESS_IPV6.clone_into(&mut socket.address),
            Families::Ipv4First | Families::Ipv6First => {
                listener
                    .additional_addresses
                    .push(listener::AdditionalAddress {
                        address: Some(address(ANY_ADDRESS_IPV6, *port)),
                        ..listener::AdditionalAddress::default()
                    });
            }
        }
    }
}

/// The address of a workload's pod that is of the other family than its own.
pub fn second_address<'a>(view: &'a View, workload: &Workload) -> Option<&'a String> {
    let pod = view.pods.get(&workload.key())?;
    let mut all = [&pod.address].into_iter().chain(&pod.second_address);
    let first = Family::of(&workload.address);
    all.find(|address| pod.second_address.is_some() && Family::of(address) != first)
}
