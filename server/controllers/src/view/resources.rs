//! [`Resources`]: amounts of CPU, memory and other schedulable resources.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity as RawQuantity;
use trireme_model::quantity::Quantity;

/// Amounts of a node's schedulable resources.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    pub cpu_milli: i64,
    pub memory_bytes: i64,
    pub ephemeral_storage_bytes: i64,
    pub pods: i64,
    /// Extended resources and huge pages, by name.
    pub extended: BTreeMap<String, i64>,
}

fn amount(raw: &RawQuantity, milli: bool) -> i64 {
    // The API server has validated the quantity. Treat an unparsable one as zero.
    let Ok(quantity) = Quantity::parse(&raw.0) else {
        return 0;
    };
    let amount = if milli {
        quantity.milli()
    } else {
        quantity.value()
    };
    i64::try_from(amount).unwrap_or(i64::MAX)
}

impl Resources {
    pub fn parse(list: Option<&BTreeMap<String, RawQuantity>>) -> Resources {
        let mut resources = Resources::default();
        for (name, raw) in list.into_iter().flatten() {
            match name.as_str() {
                "cpu" => resources.cpu_milli = amount(raw, true),
                "memory" => resources.memory_bytes = amount(raw, false),
                "ephemeral-storage" => resources.ephemeral_storage_bytes = amount(raw, false),
                "pods" => resources.pods = amount(raw, false),
                _ => {
                    resources.extended.insert(name.clone(), amount(raw, false));
                }
            }
        }
        resources
    }

    pub fn add(&mut self, other: &Resources) {
        self.cpu_milli = self.cpu_milli.saturating_add(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.saturating_add(other.memory_bytes);
        self.ephemeral_storage_bytes = self
            .ephemeral_storage_bytes
            .saturating_add(other.ephemeral_storage_bytes);
        self.pods += other.pods;
        for (name, amount) in &other.extended {
            let total = self.extended.entry(name.clone()).or_default();
            *total = total.saturating_add(*amount);
        }
    }

    pub(super) fn subtract(&mut self, other: &Resources) {
        self.cpu_milli = self.cpu_milli.saturating_sub(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.saturating_sub(other.memory_bytes);
        self.ephemeral_storage_bytes = self
            .ephemeral_storage_bytes
            .saturating_sub(other.ephemeral_storage_bytes);
        self.pods -= other.pods;
        for (name, amount) in &other.extended {
            if let Some(total) = self.extended.get_mut(name) {
                *total = total.saturating_sub(*amount);
                if *total == 0 {
                    self.extended.remove(name);
                }
            }
        }
    }

    pub(super) fn raise_to(&mut self, other: &Resources) {
        self.cpu_milli = self.cpu_milli.max(other.cpu_milli);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.ephemeral_storage_bytes = self
            .ephemeral_storage_bytes
            .max(other.ephemeral_storage_bytes);
        for (name, amount) in &other.extended {
            let total = self.extended.entry(name.clone()).or_default();
            *total = (*total).max(*amount);
        }
    }
}
