//! The cached form of a ResourceSlice, for Dynamic Resource Allocation (DRA).

use k8s_openapi::api::resource::v1::{Device, ResourceSlice, ResourceSliceSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_device_selector::DeviceProperties;
use trireme_model::typed::Typed;

/// A device pool's driver and name.
pub(crate) type Pool = (String, String);

/// A ResourceSlice, with its devices prepared for CEL selectors.
#[derive(Clone, Debug)]
pub struct Slice {
    pub metadata: ObjectMeta,
    pub spec: ResourceSliceSpec,
    /// For each device, the properties against which CEL selectors are evaluated.
    pub properties: Vec<DeviceProperties>,
}

impl Typed for Slice {
    fn read(value: Value) -> serde_json::Result<Self> {
        let driver = value["spec"]["driver"].as_str().unwrap_or_default();
        let devices = value["spec"]["devices"].as_array().into_iter().flatten();
        let properties = devices
            .map(|device| DeviceProperties::of(driver, device))
            .collect();
        let ResourceSlice { metadata, spec } = ResourceSlice::read(value)?;
        Ok(Slice {
            metadata,
            spec,
            properties,
        })
    }
}

impl Slice {
    pub(crate) fn pool(&self) -> Pool {
        (self.spec.driver.clone(), self.spec.pool.name.clone())
    }

    pub(crate) fn devices(&self) -> &[Device] {
        self.spec.devices.as_deref().unwrap_or_default()
    }
}
