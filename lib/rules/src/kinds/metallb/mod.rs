//! The MetalLB kinds that configure addresses for LoadBalancer Services. They are built in but look like MetalLB's
//! custom resources, so MetalLB does not have to be installed. These objects control the allocation of addresses from
//! the nodes' network, so the default roles `view`, `edit` and `admin` grant no access to them.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::selector::LabelSelector;
use trireme_model::status::{Errors, FieldError};

pub(super) mod bgpadvertisement;
pub(super) mod bgppeer;
pub(super) mod ipaddresspool;
pub(super) mod l2advertisement;

/// Validates a list of label selectors.
fn check_selectors(list: &Value, path: &str, errors: &mut Errors) {
    for (index, selector) in items(list).iter().enumerate() {
        if let Err(error) = LabelSelector::from_json(selector) {
            let path = format!("{path}[{index}]");
            errors.push(FieldError::invalid(path, selector.clone(), error.0));
        }
    }
}
