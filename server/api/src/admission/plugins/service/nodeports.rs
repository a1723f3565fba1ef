//! Node port allocation for Services.

use std::collections::BTreeSet;

use rand::{Rng, RngExt};
use trireme_model::Value;
use trireme_model::status::{FieldError, Status};

use super::{
    RANDOM_PICKS, has_node_ports, node_port, port_key, ports, service_type, static_band_size,
};
use crate::admission::AdmissionContext;

pub(super) fn node_ports(
    context: &AdmissionContext,
    old_keys: &BTreeSet<String>,
    service: &mut Value,
    rng: &mut impl Rng,
    errors: &mut Vec<FieldError>,
) -> Result<(), Status> {
    if !has_node_ports(service) {
        return Ok(());
    }
    let automatic = service_type(service) == "NodePort"
        || service
            .get("spec")
            .and_then(|spec| spec.get("allocateLoadBalancerNodePorts"))
            .and_then(Value::as_bool)
            .unwrap_or(true);
    let range = &context.node_port_range;
    let mut used: BTreeSet<i64> = ports(service)
        .iter()
        .map(node_port)
        .filter(|port| *port > 0)
        .collect();

    // Pairs of a Service port number and the node port chosen for it. TCP and UDP entries with the same Service port
    // share one node port.
    let mut chosen: Vec<(i64, i64)> = Vec::new();
    let Some(list) = service
        .get_mut("spec")
        .and_then(|spec| spec.get_mut("ports"))
        .and_then(Value::as_array_mut)
    else {
        return Ok(());
    };
    for (index, port) in list.iter_mut().enumerate() {
        let requested = node_port(port);
        let field = format!("spec.ports[{index}].nodePort");
        if requested == 0 {
            let number = port.get("port").and_then(Value::as_i64).unwrap_or(0);
            let shared = chosen
                .iter()
                .find(|(service_port, _)| *service_port == number)
                .map(|(_, port)| *port);
            let picked = match shared {
                _ if !automatic => continue,
                Some(shared) => Some(shared),
                None => pick_port(context, &used, rng)?,
            };
            match picked {
                Some(picked) => {
                    used.insert(picked);
                    chosen.push((number, picked));
                    if let Some(port) = port.as_object_mut() {
                        port.insert("nodePort".to_owned(), picked.into());
                    }
                }
                None => errors.push(FieldError::invalid(
                    field,
                    0,
                    "failed to allocate a nodePort: range is full",
                )),
            }
        } else if !old_keys.contains(&port_key(requested)) {
            let in_range =
                u16::try_from(requested).is_ok_and(|requested| range.contains(&requested));
            if !in_range {
                let message = format!(
                    "provided port is not in the valid range. The range of valid ports is {}-{}",
                    range.start(),
                    range.end()
                );
                errors.push(FieldError::invalid(field, requested, message));
            } else if context.store.read(&port_key(requested))?.is_some() {
                errors.push(FieldError::invalid(
                    field,
                    requested,
                    "provided port is already allocated",
                ));
            }
        }
    }
    Ok(())
}

fn pick_port(
    context: &AdmissionContext,
    used: &BTreeSet<i64>,
    rng: &mut impl Rng,
) -> Result<Option<i64>, Status> {
    let range = &context.node_port_range;
    let free = |port: i64| -> Result<bool, Status> {
        Ok(!used.contains(&port) && context.store.read(&port_key(port))?.is_none())
    };
    let start = i64::from(*range.start());
    let end = i64::from(*range.end());
    let size = u32::try_from(end - start + 1).unwrap_or(0);
    let first = start + i64::from(static_band_size(size, 32, 128));
    for _ in 0..RANDOM_PICKS {
        let port = rng.random_range(first..=end);
        if free(port)? {
            return Ok(Some(port));
        }
    }
    for port in (first..=end).chain(start..first) {
        if free(port)? {
            return Ok(Some(port));
        }
    }
    Ok(None)
}

/// Allocates `healthCheckNodePort`. For a Service with `externalTrafficPolicy: Local`, the load balancer probes this
/// port to check whether a node has local endpoints.
pub(super) fn health_check_node_port(
    context: &AdmissionContext,
    old_keys: &BTreeSet<String>,
    service: &mut Value,
    rng: &mut impl Rng,
    errors: &mut Vec<FieldError>,
) -> Result<(), Status> {
    if service_type(service) != "LoadBalancer"
        || service["spec"]["externalTrafficPolicy"] != "Local"
    {
        return Ok(());
    }

    let used: BTreeSet<i64> = ports(service).iter().map(node_port).collect();
    let requested = service["spec"]["healthCheckNodePort"].as_i64().unwrap_or(0);
    let range = &context.node_port_range;
    let key = port_key(requested);
    let message = if requested == 0 {
        if let Some(picked) = pick_port(context, &used, rng)? {
            service["spec"]["healthCheckNodePort"] = picked.into();
            return Ok(());
        }
        "failed to allocate a nodePort: range is full".to_owned()
    } else if old_keys.contains(&key) && !used.contains(&requested) {
        return Ok(());
    } else if !u16::try_from(requested).is_ok_and(|requested| range.contains(&requested)) {
        format!(
            "provided port is not in the valid range. The range of valid ports is {}-{}",
            range.start(),
            range.end()
        )
    } else if used.contains(&requested) || context.store.read(&key)?.is_some() {
        "provided port is already allocated".to_owned()
    } else {
        return Ok(());
    };
    errors.push(FieldError::invalid(
        "spec.healthCheckNodePort",
        requested,
        message,
    ));
    Ok(())
}
