//! Pod and Service CIDRs from `--cluster-cidr` and `--service-cidr`. Each flag contains the CIDR of the primary IP
//! family, optionally followed by a comma and the CIDR of the secondary family (dual-stack).

use std::net::IpAddr;

use anyhow::{Result, anyhow, bail};
use trireme_model::cidr::{IpRange, Ipv6};

use crate::storage::directory::Identity;

const DEFAULT_POD_CIDR: &str = "10.42.0.0/16";
const DEFAULT_SERVICE_CIDR: &str = "10.43.0.0/16";

#[derive(Debug)]
pub(crate) struct ClusterCidrs {
    /// The pod CIDRs that are fixed when the cluster is created. This is the CIDR of the primary IP family. If IPv6 is
    /// primary in a dual-stack cluster, a comma and the IPv4 CIDR follow.
    pub pods: String,
    pub services: String,
    /// The IPv6 CIDRs, whether they are primary or secondary.
    pub ipv6: Option<Ipv6>,
    /// True if `--cluster-cidr` or `--service-cidr` was set. False if both flags were omitted, so that the defaults
    /// apply.
    is_explicit: bool,
}

fn is_ipv6_first(ranges: &str) -> bool {
    ranges
        .split(',')
        .next()
        .is_some_and(|first| first.contains(':'))
}

impl ClusterCidrs {
    pub fn read(cluster_cidr: Option<&str>, service_cidr: Option<&str>) -> Result<ClusterCidrs> {
        let is_explicit = cluster_cidr.or(service_cidr).is_some();
        let pods = cluster_cidr.unwrap_or(DEFAULT_POD_CIDR);
        let services = service_cidr.unwrap_or(DEFAULT_SERVICE_CIDR);
        let ipv6_first = is_ipv6_first(pods);
        if ipv6_first != is_ipv6_first(services) {
            bail!(
                "--cluster-cidr {pods} and --service-cidr {services} must list the same IP family first"
            );
        }

        let split = |text: &str| match text.split_once(',') {
            Some((first, second)) => (first.trim().to_owned(), Some(second.trim().to_owned())),
            None => (text.trim().to_owned(), None),
        };
        let (pods, second_pods) = split(pods);
        let (services, second_services) = split(services);
        if second_pods.is_some() != second_services.is_some() {
            bail!("dual-stack requires a second CIDR in both --cluster-cidr and --service-cidr");
        }

        let second = second_pods.zip(second_services);
        let read_ipv6 = |pods: &str, services: &str| {
            let ranges = format!("{pods},{services}").parse::<Ipv6>();
            ranges.map_err(|error| anyhow!("invalid IPv6 CIDRs: {error}"))
        };
        if !ipv6_first {
            let ipv6 = second.map(|(pods, services)| read_ipv6(&pods, &services));
            return Ok(ClusterCidrs {
                pods,
                services,
                ipv6: ipv6.transpose()?,
                is_explicit,
            });
        }

        let ipv6 = read_ipv6(&pods, &services)?;
        let mut pods = ipv6.pods.to_string();
        let mut services = ipv6.services.to_string();
        if let Some((second_pods, second_services)) = second {
            pods += &format!(",{}", read_ipv4(&second_pods)?);
            services += &format!(",{}", read_ipv4(&second_services)?);
        }

        Ok(ClusterCidrs {
            pods,
            services,
            ipv6: Some(ipv6),
            is_explicit,
        })
    }

    /// Checks `--cluster-cidr` and `--service-cidr` against the existing cluster's CIDRs in `identity`. The flags must
    /// not change the primary IP family. If the primary family is IPv6, they must not change any CIDR.
    pub fn check_against(&self, identity: &Identity) -> Result<()> {
        let pods = &identity.cluster_cidr;
        let services = &identity.service_cidr;
        let is_same = (pods, services) == (&self.pods, &self.services);
        if !self.is_explicit || is_same {
            return Ok(());
        }
        if !is_ipv6_first(pods) && !is_ipv6_first(&self.pods) {
            tracing::warn!(
                pods,
                services,
                "keeping the cluster's IPv4 CIDRs, which the flags set only for a new cluster"
            );
            return Ok(());
        }
        let (rule, remedy) = match is_ipv6_first(pods) {
            true => ("cannot change", "specify those CIDRs"),
            false => ("must stay primary", "append the IPv6 CIDRs to those CIDRs"),
        };
        bail!(
            "the flags specify {} for pods and {} for services, but the cluster was created with {pods} and \
             {services}, which {rule}: {remedy}, or omit --cluster-cidr and --service-cidr",
            self.pods,
            self.services
        )
    }

    /// Returns the address on which every node's DNS server listens.
    pub fn dns_address(&self) -> &'static str {
        match is_ipv6_first(&self.pods) {
            true => "fd74:7269:7265::a",
            false => "169.254.20.10",
        }
    }
}

fn read_ipv4(text: &str) -> Result<IpRange> {
    match text.parse::<IpRange>() {
        Ok(range) if range.is_ipv6() => {
            bail!(
                "invalid CIDR {text:?}: only an IPv4 CIDR may follow an IPv6 CIDR in a dual-stack pair"
            )
        }
        read => read.map_err(|error| anyhow!("{text:?}: {error}")),
    }
}

/// Rejects a machine address that is not in the cluster's primary IP family, because pods could not reach such an
/// address. Servers of an IPv4 cluster are exempt.
pub(crate) fn check_address(cluster_cidr: &str, address: IpAddr, is_server: bool) -> Result<()> {
    let family = match (is_ipv6_first(cluster_cidr), address) {
        (true, IpAddr::V4(_)) => "IPv6",
        (false, IpAddr::V6(_)) if !is_server => "IPv4",
        _ => return Ok(()),
    };
    bail!(
        "invalid --address {address}: the cluster's primary IP family is {family} ({cluster_cidr}); list an \
         address of that family first"
    )
}

/// Copies the IPv6 CIDRs that the flags specify into `identity`, and returns true if `identity` had no IPv6 CIDRs
/// before. Once set, the CIDRs can never change, because Pods and Services have addresses from them.
pub(crate) fn enable_ipv6(identity: &mut Identity, ipv6: Option<Ipv6>) -> Result<bool> {
    let Some(requested) = ipv6.map(|cidr| cidr.to_string()) else {
        return Ok(false);
    };
    if !identity.ipv6.is_empty() && identity.ipv6 != requested {
        bail!(
            "the flags specify the IPv6 CIDRs {requested}, but the cluster's IPv6 CIDRs are {} and cannot change",
            identity.ipv6
        );
    }
    let is_new = identity.ipv6.is_empty();
    identity.ipv6 = requested;
    Ok(is_new)
}

/// Returns the Service CIDRs in the format of [`trireme_api::ApiConfig`].
pub(crate) fn service_cidrs(identity: &Identity) -> String {
    match identity.ipv6.parse::<Ipv6>() {
        Ok(ipv6) if !is_ipv6_first(&identity.service_cidr) => {
            format!("{},{}", identity.service_cidr, ipv6.services)
        }
        _ => identity.service_cidr.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::directory::tests::FIRST_RELEASE;

    fn read(pods: &str, services: &str) -> Result<ClusterCidrs> {
        ClusterCidrs::read(Some(pods), Some(services))
    }

    #[test]
    fn dual_stack_requires_matching_families_in_both_flags() {
        let one = read("10.42.0.0/16", "10.43.0.0/16").unwrap();
        assert_eq!(
            (&*one.pods, &*one.services, one.ipv6),
            ("10.42.0.0/16", "10.43.0.0/16", None)
        );

        let both = read("10.42.0.0/16,fd42::/56", "10.43.0.0/16, fd43::/112").unwrap();
        assert_eq!(
            (&*both.pods, &*both.services),
            ("10.42.0.0/16", "10.43.0.0/16")
        );
        assert_eq!(
            both.ipv6.map(|cidr| cidr.to_string()).as_deref(),
            Some("fd42::/56,fd43::/112")
        );
        for (pods, services, expected) in [
            ("10.42.0.0/16,fd42::/56", "10.43.0.0/16", "in both"),
            ("10.42.0.0/16", "10.43.0.0/16,fd43::/112", "in both"),
            ("fd42::/56", "10.43.0.0/16", "the same IP family first"),
            (
                "fd42::/56,fd44::/56",
                "fd43::/112,10.43.0.0/16",
                "only an IPv4 CIDR",
            ),
            (
                "fd42::/56,10.42.0.0",
                "fd43::/112,10.43.0.0/16",
                "missing prefix length",
            ),
            ("fd42::/80", "fd43::/112", "from 16 to 64"),
            ("10.42.0.0/16,fd42::/56", "fd43::/112,10.43.0.0/16", "first"),
            (
                "10.42.0.0/16,10.44.0.0/16",
                "10.43.0.0/16,fd43::/112",
                "not an IPv6 CIDR",
            ),
            (
                "10.42.0.0/16,fd42::/56,fd44::/56",
                "10.43.0.0/16,fd43::/112",
                "fd44::/56",
            ),
        ] {
            let error = read(pods, services).unwrap_err().to_string();
            assert!(error.contains(expected), "{pods} {services}: {error}");
        }
    }

    #[test]
    fn ipv6_can_be_added_once_to_a_running_cluster() {
        let mut identity: Identity = serde_json::from_str(FIRST_RELEASE).unwrap();
        assert!(!enable_ipv6(&mut identity, None).unwrap());
        assert_eq!(service_cidrs(&identity), "10.43.0.0/16");
        let ranges = |text: &str| Some(text.parse::<Ipv6>().unwrap());
        assert!(enable_ipv6(&mut identity, ranges("fd42::/56,fd43::/112")).unwrap());
        assert!(!enable_ipv6(&mut identity, ranges("fd42::/56,fd43::/112")).unwrap());
        assert!(!enable_ipv6(&mut identity, None).unwrap());
        let error = enable_ipv6(&mut identity, ranges("fd52::/56,fd53::/112"));
        assert!(error.unwrap_err().to_string().contains("cannot change"));
        assert_eq!(service_cidrs(&identity), "10.43.0.0/16,fd43::/112");
    }

    #[test]
    fn primary_ip_family_cannot_change() {
        let four: Identity = serde_json::from_str(FIRST_RELEASE).unwrap();
        let bootstrapped = |requested: &ClusterCidrs| {
            let mut identity = Identity {
                cluster_cidr: requested.pods.clone(),
                service_cidr: requested.services.clone(),
                ..four.clone()
            };
            enable_ipv6(&mut identity, requested.ipv6).unwrap();
            identity
        };
        let alone = read("FD42:0::/56", "fd43::/112").unwrap();
        let first = read("fd42::/56, 10.42.0.0/16", "fd43::/112,10.43.0.0/16").unwrap();
        let second = read("10.42.0.0/16,fd42::/56", "10.43.0.0/16,fd43::/112").unwrap();
        let ipv4 = read(DEFAULT_POD_CIDR, DEFAULT_SERVICE_CIDR).unwrap();
        let unsaid = ClusterCidrs::read(None, None).unwrap();
        assert_eq!(service_cidrs(&bootstrapped(&alone)), "fd43::/112");
        assert_eq!(
            service_cidrs(&bootstrapped(&first)),
            "fd43::/112,10.43.0.0/16"
        );
        for (cluster, accepted) in [
            (four.clone(), [true, false, false, true, true]),
            (bootstrapped(&second), [true, false, false, true, true]),
            (bootstrapped(&alone), [true, true, false, false, false]),
            (bootstrapped(&first), [true, false, true, false, false]),
        ] {
            let flags = [&unsaid, &alone, &first, &second, &ipv4];
            let found = flags.map(|requested| requested.check_against(&cluster).is_ok());
            assert_eq!(found, accepted, "{}", cluster.cluster_cidr);
        }
    }

    #[test]
    fn machine_address_must_be_in_primary_family() {
        let fits = |ranges: &str, address: &str| {
            [true, false]
                .map(|is_server| check_address(ranges, address.parse().unwrap(), is_server).is_ok())
        };
        assert_eq!(fits(DEFAULT_POD_CIDR, "192.0.2.1"), [true, true]);
        assert_eq!(fits(DEFAULT_POD_CIDR, "fd00::1"), [true, false]);
        assert_eq!(fits("fd42::/56", "fd00::1"), [true, true]);
        assert_eq!(fits("fd42::/56,10.42.0.0/16", "192.0.2.1"), [false, false]);
    }
}
