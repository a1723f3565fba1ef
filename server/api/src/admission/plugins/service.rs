//! Admission plugin that allocates the ClusterIPs and node ports of Services.
//!
//! Each allocated IP or port has its own key in the store. That key is created or deleted in the same transaction that
//! writes the Service, so two Services can never hold the same IP or port. Load balancer IPs are reserved with such
//! keys too. Unlike ClusterIPs, they are chosen by a controller, which picks them from an address pool and writes them
//! to the Service's status.

mod cidr;
mod nodeports;

use std::collections::BTreeSet;
use std::net::IpAddr;

use rand::Rng;
use serde_json::json;
use trireme_model::cidr::IpRange;
use trireme_model::kinds::{IP_ADDRESS, Kind, SERVICE, SERVICE_CIDR};
use trireme_model::status::{FieldError, Status};
use trireme_model::{Value, meta, metallb};
use trireme_rules::strategy::dual_stack;
use trireme_state::{Operation, Txn};

use crate::admission::review::{Operation as Request, Review, seeded_rng};
use crate::admission::{AdmissionContext, BuiltinPlugin};

const ADDRESSES: &str = "/registry/ranges/serviceips/";
const NODE_PORTS: &str = "/registry/ranges/servicenodeports/";
const POOL_ADDRESSES: &str = "/registry/ranges/loadbalancerips/";
/// Number of random ClusterIPs or node ports that the allocator tries before it falls back to a linear search for a
/// free one. While the range is less than half full, the probability that all 32 tries fail is below one in four
/// billion.
const RANDOM_PICKS: u32 = 32;

/// Allocates and releases a Service's IPs and node ports as part of its write. Also validates ServiceCIDRs and
/// IPAddresses against existing allocations.
pub(super) struct ServiceAllocator;

impl BuiltinPlugin for ServiceAllocator {
    fn name(&self) -> &'static str {
        "ServiceAddresses"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        let is_status_update =
            review.operation() == Request::Update && review.subresource() == "status";
        *review.kind() == *SERVICE && (review.writes_main_resource() || is_status_update)
            || *review.kind() == *IP_ADDRESS && review.writes_main_resource()
            || *review.kind() == *SERVICE_CIDR && review.subresource().is_empty()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if *review.kind() == *IP_ADDRESS {
            return cidr::admit_ip_address(review);
        }
        if *review.kind() == *SERVICE_CIDR {
            return cidr::admit_service_cidr(review);
        }
        let old_keys = review.old.map(keys).unwrap_or_default();
        if review.writes_main_resource() {
            allocate(review, &old_keys)?;
        }
        let new_keys = keys(&review.object);
        for key in new_keys.difference(&old_keys) {
            if let Some(address) = key
                .strip_prefix(ADDRESSES)
                .and_then(|address| address.parse().ok())
            {
                cidr::add_preconditions(review, address)?;
            }
            match key.strip_prefix(POOL_ADDRESSES) {
                Some(address) => reserve_pool_address(review, key, address)?,
                None => review.reserve_key(key.clone()),
            }
        }
        for key in old_keys.difference(&new_keys) {
            release(key.clone(), &mut review.txn);
        }
        Ok(())
    }
}

/// Allocates the ClusterIPs and node ports that the Service does not specify.
fn allocate(review: &mut Review<'_>, old_keys: &BTreeSet<String>) -> Result<(), Status> {
    let context = review.context();
    let new = &mut review.object;
    if let Some(old) = review.old {
        drop_fields_unused_by_type(old, new);
    }
    let served: Vec<&str> = context
        .service_network
        .ranges()
        .map(|range| range.family())
        .collect();
    match dual_stack::init_ip_families(new, review.old, &served) {
        Ok(true) => {}
        // The Service's IP family fields are invalid, so allocate no IPs or ports. The validation plugin runs later and
        // reports the problem together with any other errors in the Service.
        Ok(false) => return Ok(()),
        Err(errors) => return Err(Status::invalid(SERVICE, meta::name(new), errors)),
    }
    let mut rng = seeded_rng(new);
    let mut errors = Vec::new();
    cluster_ips(context, old_keys, new, &mut rng, &mut errors)?;
    nodeports::node_ports(context, old_keys, new, &mut rng, &mut errors)?;
    nodeports::health_check_node_port(context, old_keys, new, &mut rng, &mut errors)?;
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(SERVICE, meta::name(new), errors)),
    }
}

/// Reserves a load balancer IP. Returns a conflict error if another Service holds the IP. The load balancer controller
/// may have picked the IP based on a stale cache, and the error makes the controller pick another IP.
fn reserve_pool_address(review: &mut Review<'_>, key: &str, address: &str) -> Result<(), Status> {
    let store = &review.context().store;
    let Some(allocation) = store.read(key)? else {
        review.reserve_key(key.to_owned());
        return Ok(());
    };
    let owner = String::from_utf8_lossy(&allocation.raw).into_owned();
    let holder = store.read_value(&owner)?;
    if holder.is_some_and(|service| keys(&service).contains(key)) {
        let (namespace, name) = SERVICE.parse_key(&owner).unwrap_or_default();
        let message = format!("{address} is already allocated to service {namespace}/{name}");
        return Err(Status::conflict(SERVICE, review.name(), &message));
    }
    // The store key that reserves this load balancer IP names a Service that no longer holds the IP, so overwrite the
    // key. Such a key is left behind when a Service is deleted through a server of an older release that does not
    // support address pools.
    review.require_revision(key.to_owned(), allocation.mod_revision);
    review.txn.success.push(Operation::Put {
        key: key.to_owned().into(),
        value: review.write.target.key().into(),
    });
    Ok(())
}

/// If the deleted object is a Service, adds operations to `txn` that release its IPs and node ports.
pub(crate) fn release_allocations(kind: &Kind, object: &Value, txn: &mut Txn) {
    if *kind == *SERVICE {
        for key in keys(object) {
            release(key, txn);
        }
    }
}

fn release(key: String, txn: &mut Txn) {
    let key = key.into();
    txn.success.push(Operation::Delete { key });
}

fn service_type(service: &Value) -> &str {
    let requested = service
        .get("spec")
        .and_then(|spec| spec.get("type"))
        .and_then(Value::as_str)
        .unwrap_or("");
    if requested.is_empty() {
        "ClusterIP"
    } else {
        requested
    }
}

fn has_node_ports(service: &Value) -> bool {
    matches!(service_type(service), "NodePort" | "LoadBalancer")
}

fn cluster_ip_of(service: &Value) -> &str {
    service
        .get("spec")
        .and_then(|spec| spec.get("clusterIP"))
        .and_then(Value::as_str)
        .unwrap_or("")
}

/// Returns the strings of a list field in the Service spec.
fn spec_strings(service: &Value, field: &str) -> Vec<String> {
    let list = service.get("spec").and_then(|spec| spec.get(field));
    let list = list.and_then(Value::as_array).into_iter().flatten();
    list.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Returns the storage key of an IP allocation. The key contains the canonical text form of the IP.
fn address_key(address: IpAddr) -> String {
    format!("{ADDRESSES}{address}")
}

fn ports(service: &Value) -> &[Value] {
    let ports = service
        .get("spec")
        .and_then(|spec| spec.get("ports"))
        .and_then(Value::as_array);
    ports.map(Vec::as_slice).unwrap_or_default()
}

fn node_port(port: &Value) -> i64 {
    port.get("nodePort").and_then(Value::as_i64).unwrap_or(0)
}

/// Returns the store keys that reserve a Service's ClusterIPs, load balancer IPs and node ports.
fn keys(service: &Value) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let pooled = metallb::allocated_ips(service).into_iter();
    keys.extend(pooled.map(|address| format!("{POOL_ADDRESSES}{address}")));
    if service_type(service) != "ExternalName" {
        let mut addresses = spec_strings(service, "clusterIPs");
        addresses.push(cluster_ip_of(service).to_owned());
        let addresses = addresses.iter().filter_map(|address| address.parse().ok());
        keys.extend(addresses.map(address_key));
    }
    if has_node_ports(service) {
        keys.extend(
            ports(service)
                .iter()
                .map(node_port)
                .chain(service["spec"]["healthCheckNodePort"].as_i64())
                .filter(|port| *port > 0)
                .map(port_key),
        );
    }
    keys
}

/// When the Service type changes, clears the allocated fields, such as ClusterIPs and node ports, that the new type
/// does not use. A field is kept if the user changed it explicitly.
fn drop_fields_unused_by_type(old: &Value, new: &mut Value) {
    if service_type(new) == "ExternalName" && service_type(old) != "ExternalName" {
        let unchanged = cluster_ip_of(new).is_empty() || cluster_ip_of(new) == cluster_ip_of(old);
        if unchanged && let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
            for field in [
                "clusterIP",
                "clusterIPs",
                "ipFamilies",
                "ipFamilyPolicy",
                "internalTrafficPolicy",
            ] {
                spec.remove(field);
            }
        }
    }

    if has_node_ports(old) && !has_node_ports(new) {
        let before: BTreeSet<i64> = ports(old).iter().map(node_port).collect();
        let list = new
            .get_mut("spec")
            .and_then(|spec| spec.get_mut("ports"))
            .and_then(Value::as_array_mut);
        for port in list.into_iter().flatten() {
            if before.contains(&node_port(port))
                && let Some(port) = port.as_object_mut()
            {
                port.remove("nodePort");
            }
        }
        if let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) {
            spec.remove("externalTrafficPolicy");
        }
    }
}

fn port_key(port: i64) -> String {
    // Zero-pad so that keys sort numerically.
    format!("{NODE_PORTS}{port:05}")
}

/// Allocates or validates a ClusterIP for each of the Service's IP families.
fn cluster_ips(
    context: &AdmissionContext,
    old_keys: &BTreeSet<String>,
    service: &mut Value,
    rng: &mut impl Rng,
    errors: &mut Vec<FieldError>,
) -> Result<(), Status> {
    if service_type(service) == "ExternalName" {
        return Ok(());
    }
    if cluster_ip_of(service) == "None" {
        set_cluster_ips(service, vec!["None".to_owned()]);
        return Ok(());
    }

    let available = cidr::available_ranges(context)?;
    let mut addresses = spec_strings(service, "clusterIPs");
    for (index, family) in spec_strings(service, "ipFamilies").iter().enumerate() {
        let family_ranges = available
            .iter()
            .filter(|candidate| candidate.range.family() == family);
        let family_ranges: Vec<IpRange> = family_ranges.map(|candidate| candidate.range).collect();
        let Some(requested) = addresses.get(index) else {
            // The Service requests no specific IP for this family, so one must be allocated. If this server has no
            // Service CIDR of that family yet, stop here and leave the allocation to a server that has one.
            if family_ranges.is_empty() {
                break;
            }
            let Some(address) = cidr::pick(context, &family_ranges, rng)? else {
                errors.push(FieldError::invalid(
                    "spec.clusterIPs",
                    json!([""]),
                    "failed to allocate a serviceIP: range is full",
                ));
                return Ok(());
            };
            addresses.push(address.to_string());
            continue;
        };

        // Skip a malformed IP, which the validation plugin reports.
        let Ok(address) = requested.parse::<IpAddr>() else {
            return Ok(());
        };
        if old_keys.contains(&address_key(address)) {
            continue;
        }

        let problem = if !family_ranges.is_empty()
            && !family_ranges
                .iter()
                .any(|range| range.is_allocatable(address))
        {
            let valid: Vec<String> = family_ranges.iter().map(IpRange::to_string).collect();
            format!(
                "the provided IP ({address}) is not in the valid range. The range of valid IPs is {}",
                valid.join(", ")
            )
        } else if cidr::is_taken(context, address)? {
            "provided IP is already allocated".to_owned()
        } else {
            continue;
        };
        errors.push(FieldError::invalid(
            "spec.clusterIPs",
            addresses.clone(),
            format!("failed to allocate IP {address}: {problem}"),
        ));
        return Ok(());
    }
    set_cluster_ips(service, addresses);
    Ok(())
}

fn set_cluster_ips(service: &mut Value, addresses: Vec<String>) {
    if let Some(spec) = service.get_mut("spec").and_then(Value::as_object_mut)
        && let Some(first) = addresses.first()
    {
        spec.insert("clusterIP".to_owned(), first.as_str().into());
        spec.insert("clusterIPs".to_owned(), addresses.into());
    }
}

/// Returns how many IPs or ports at the start of a range of `size` are kept for Services that request a specific value.
/// Kubernetes calls this the static band and uses the same formula. Automatic allocation uses the static band only when
/// the rest of the range is full.
fn static_band_size(size: u32, divisor: u32, max: u32) -> u32 {
    const MIN_SIZE: u32 = 16;
    match size {
        0..=MIN_SIZE => 0,
        _ => (size / divisor).clamp(MIN_SIZE, max),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_holds_ip_and_node_port_keys() {
        let service = json!({"spec": {"type": "NodePort", "clusterIP": "10.43.0.7",
            "ports": [{"port": 80, "nodePort": 30080}, {"port": 81, "nodePort": 30081}]}});
        let keys: Vec<String> = keys(&service).into_iter().collect();
        assert_eq!(
            keys,
            [
                "/registry/ranges/serviceips/10.43.0.7",
                "/registry/ranges/servicenodeports/30080",
                "/registry/ranges/servicenodeports/30081"
            ]
        );
        let both =
            json!({"spec": {"clusterIP": "10.43.0.7", "clusterIPs": ["10.43.0.7", "FD43:0::7"]}});
        let keys: Vec<String> = super::keys(&both).into_iter().collect();
        assert_eq!(
            keys,
            [
                "/registry/ranges/serviceips/10.43.0.7",
                "/registry/ranges/serviceips/fd43::7"
            ]
        );
        assert!(super::keys(&json!({"spec": {"clusterIP": "None"}})).is_empty());
        assert!(super::keys(&json!({"spec": {"type": "ExternalName"}})).is_empty());
    }

    #[test]
    fn type_change_drops_unused_fields() {
        let old = json!({"spec": {"type": "NodePort", "clusterIP": "10.43.0.7", "ports": [{"port": 80, "nodePort": 30080}]}});
        let mut new = old.clone();
        new["spec"]["type"] = "ClusterIP".into();
        drop_fields_unused_by_type(&old, &mut new);
        assert_eq!(new["spec"]["ports"], json!([{"port": 80}]));
        new["spec"]["type"] = "ExternalName".into();
        drop_fields_unused_by_type(&old, &mut new);
        assert_eq!(new["spec"].get("clusterIP"), None);
    }
}
