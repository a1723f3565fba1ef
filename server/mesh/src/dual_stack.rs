//! IP families of a workload (IPv4, IPv6 or dual-stack). A workload receives configuration only for its own families,
//! because it cannot reach addresses of any other family.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::ip_family::IpFamily;
use crate::proto::cluster::cluster::DnsLookupFamily;
use crate::proto::{address, core, listener};
use crate::service::{ANY_ADDRESS, Service};
use crate::view::View;
use crate::workload::Workload;

/// The IPv6 equivalent of [`ANY_ADDRESS`].
const ANY_ADDRESS_IPV6: &str = "::";

/// The IP families of a workload, in order of preference.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamilies {
    #[default]
    Ipv4,
    Ipv4First,
    Ipv6First,
    Ipv6,
}

impl IpFamilies {
    /// Returns a workload's IP families. The primary family is that of the address in the xDS node ID. The secondary
    /// family is that of the pod's second address, if there is one.
    pub fn of(view: &View, workload: &Workload) -> IpFamilies {
        match (
            IpFamily::of(&workload.address),
            second_address(view, workload),
        ) {
            (IpFamily::Ipv4, None) => IpFamilies::Ipv4,
            (IpFamily::Ipv4, Some(_)) => IpFamilies::Ipv4First,
            (IpFamily::Ipv6, Some(_)) => IpFamilies::Ipv6First,
            (IpFamily::Ipv6, None) => IpFamilies::Ipv6,
        }
    }

    pub fn in_order(self) -> &'static [IpFamily] {
        match self {
            IpFamilies::Ipv4 => &[IpFamily::Ipv4],
            IpFamilies::Ipv4First => &[IpFamily::Ipv4, IpFamily::Ipv6],
            IpFamilies::Ipv6First => &[IpFamily::Ipv6, IpFamily::Ipv4],
            IpFamilies::Ipv6 => &[IpFamily::Ipv6],
        }
    }

    /// Returns the DNS lookup family for clusters that resolve hostnames.
    pub fn lookup(self) -> DnsLookupFamily {
        match self {
            IpFamilies::Ipv4 => DnsLookupFamily::V4Only,
            IpFamilies::Ipv4First => DnsLookupFamily::V4Preferred,
            // In Envoy, `AUTO` means prefer IPv6.
            IpFamilies::Ipv6First => DnsLookupFamily::Auto,
            IpFamilies::Ipv6 => DnsLookupFamily::V6Only,
        }
    }

    /// Restricts each Kubernetes Service to the IP families in `self`, in the same order of preference. Removes
    /// Services that support none of these families.
    pub fn restrict_services(self, services: &mut BTreeMap<String, Arc<Service>>) {
        services.retain(|_, service| {
            let service_families = &service.families;
            let shared = self
                .in_order()
                .iter()
                .filter(|family| service_families.contains(family));
            if shared.clone().eq(service_families) {
                return true;
            }
            let families: Vec<IpFamily> = shared.copied().collect();
            let addresses = families.iter().flat_map(|family| {
                let all = service.addresses.iter();
                all.filter(|address| IpFamily::of(address) == *family)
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

    /// If the listener is on the wildcard address `0.0.0.0`, makes it bind the wildcard address of every IP family in
    /// `self`. The listener's name is unchanged.
    pub fn bind_all_families(self, listener: &mut listener::Listener) {
        use core::address::Address::SocketAddress;
        use core::socket_address::PortSpecifier::PortValue;
        let Some(SocketAddress(socket)) = listener
            .address
            .as_mut()
            .and_then(|address| address.address.as_mut())
        else {
            return;
        };
        let (ANY_ADDRESS, Some(PortValue(port))) =
            (socket.address.as_str(), &socket.port_specifier)
        else {
            return;
        };
        match self {
            IpFamilies::Ipv4 => {}
            IpFamilies::Ipv6 => ANY_ADDRESS_IPV6.clone_into(&mut socket.address),
            IpFamilies::Ipv4First | IpFamilies::Ipv6First => {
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

/// Returns the secondary address of a dual-stack workload's pod.
pub fn second_address<'a>(view: &'a View, workload: &Workload) -> Option<&'a String> {
    let pod = view.pods.get(&workload.key())?;
    let mut all = [&pod.address].into_iter().chain(&pod.second_address);
    let first = IpFamily::of(&workload.address);
    all.find(|address| pod.second_address.is_some() && IpFamily::of(address) != first)
}
