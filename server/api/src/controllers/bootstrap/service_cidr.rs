//! The default ServiceCIDR, which mirrors the servers' `--service-cidr`.

use serde_json::json;
use trireme_model::cidr::DEFAULT_SERVICE_CIDR;
use trireme_model::kinds::SERVICE_CIDR;
use trireme_model::status::Status;

use crate::admission::ServiceNetwork;
use crate::registry::verb::Caller;

/// Creates the default ServiceCIDR, or adds the secondary CIDR after a conversion to dual-stack.
pub(super) async fn ensure(
    caller: &Caller<'_>,
    service_network: ServiceNetwork,
) -> Result<(), Status> {
    let ranges = service_network.ranges();
    let ranges: Vec<String> = ranges.map(|range| range.to_string()).collect();
    let key = SERVICE_CIDR.key("", DEFAULT_SERVICE_CIDR);
    let mut object = caller.registry.store.read_value(&key)?.unwrap_or_else(|| {
        json!({
            "apiVersion": SERVICE_CIDR.api_version(),
            "kind": SERVICE_CIDR.kind(),
            "metadata": {"name": DEFAULT_SERVICE_CIDR},
        })
    });
    if object["spec"]["cidrs"].as_array().map_or(0, Vec::len) >= ranges.len() {
        return Ok(());
    }
    object["spec"] = json!({"cidrs": ranges});
    let written = super::put(caller, SERVICE_CIDR, object).await;
    // If the write fails, log the error but do not return it. Controllers wait for bootstrap to finish, so a user's
    // admission policy or webhook must not be able to block bootstrap by rejecting this write.
    written.or_else(|error| {
        tracing::warn!(%error, "failed to write the default ServiceCIDR; the next leader will retry");
        Ok(())
    })
}
