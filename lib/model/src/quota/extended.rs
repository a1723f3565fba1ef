//! Quota for extended resources backed by DRA (KEP-5004). The devices of a ResourceClaim count towards the extended
//! resource names of their DeviceClass, so that a claim cannot bypass a limit such as `requests.example.com/gpu`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use serde_json::Value;

use super::{Amounts, DEVICE_CLASS_SUFFIX, Subject, add, add_device_usage, usage};
use crate::dra::{CLASS_RESOURCE_PREFIX, EXTENDED_ANNOTATION};
use crate::kinds::{self, Kind};
use crate::pod_parts::PodParts;
use crate::quantity::Quantity;
use crate::typed::Typed;

/// Returns true if a quota resource name limits an extended resource.
pub fn is_extended_request(name: &str) -> bool {
    name.starts_with("requests.") && name.contains('/')
}

/// Calculates the extended resources that the ResourceClaims of a namespace use in addition to what its pods request.
/// Add the DeviceClasses and the pods before the claims.
#[derive(Default)]
pub struct ExtendedUsage {
    /// The `extendedResourceName` of each DeviceClass that has one.
    resource_by_class: BTreeMap<String, String>,
    /// The devices that each pod is already charged for and that no claim has been matched with, by pod UID.
    credit_by_pod: BTreeMap<String, Amounts>,
    used: Amounts,
}

impl ExtendedUsage {
    pub fn add_class(&mut self, class: &DeviceClass) {
        let name = class.metadata.name.clone();
        let resource = class.spec.extended_resource_name.clone();
        self.resource_by_class.extend(name.zip(resource));
    }

    pub fn add_pod(&mut self, pod: &dyn PodParts, now: Timestamp) {
        let mut credit = usage(kinds::POD, Subject::Pod(pod), now);
        credit.retain(|name, _| is_extended_request(name));
        let uid = pod.metadata().uid.clone().unwrap_or_default();
        self.credit_by_pod.insert(uid, credit);
    }

    /// Adds a claim's devices. A pod's credit is spent only once, however many claims name the pod as their owner.
    pub fn add_claim(&mut self, claim: &ResourceClaim) {
        let mut amounts = self.amounts_of(claim);
        if let Some(uid) = generated_for(claim)
            && let Some(credit) = self.credit_by_pod.get_mut(uid)
        {
            for (name, amount) in &mut amounts {
                let remaining = credit.entry(name.clone()).or_insert(Quantity::ZERO);
                let covered = (*amount).min(*remaining);
                *amount = amount.sub(covered);
                *remaining = remaining.sub(covered);
            }
        }
        add(&mut self.used, &amounts);
    }

    /// Decodes and adds a DeviceClass, a pod or a ResourceClaim.
    pub fn add_object(
        &mut self,
        kind: &Kind,
        object: Value,
        now: Timestamp,
    ) -> serde_json::Result<()> {
        if kind == kinds::DEVICE_CLASS {
            self.add_class(&DeviceClass::read(object)?);
        } else if kind == kinds::POD {
            self.add_pod(&Pod::read(object)?, now);
        } else if kind == kinds::RESOURCE_CLAIM {
            self.add_claim(&ResourceClaim::read(object)?);
        }
        Ok(())
    }

    /// Returns the usage of the claims that were added since the last call.
    pub fn take_used(&mut self) -> Amounts {
        std::mem::take(&mut self.used)
    }

    fn amounts_of(&self, claim: &ResourceClaim) -> Amounts {
        let mut devices = Amounts::new();
        add_device_usage(claim, &mut devices);

        let mut amounts = Amounts::new();
        for (name, count) in devices {
            let class = name.trim_end_matches(DEVICE_CLASS_SUFFIX);
            amounts.insert(format!("requests.{CLASS_RESOURCE_PREFIX}{class}"), count);
            if let Some(resource) = self.resource_by_class.get(class) {
                add(
                    &mut amounts,
                    &Amounts::from([(format!("requests.{resource}"), count)]),
                );
            }
        }
        amounts
    }
}

/// Returns the UID of the pod for whose extended resources the claim was generated.
fn generated_for(claim: &ResourceClaim) -> Option<&str> {
    let annotation = claim
        .metadata
        .annotations
        .as_ref()?
        .get(EXTENDED_ANNOTATION)?;
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let owner = owners.find(|owner| owner.controller == Some(true))?;
    (annotation == "true").then_some(owner.uid.as_str())
}
