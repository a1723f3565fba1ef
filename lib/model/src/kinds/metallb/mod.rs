//! The MetalLB kinds that configure addresses for LoadBalancer Services. They are built in but look like MetalLB's
//! custom resources, so MetalLB does not have to be installed. These objects control the allocation of addresses from
//! the nodes' network, so the default roles `view`, `edit` and `admin` grant no access to them.

use serde_json::Value;

use super::row::{Row, grouped};
use super::rules::{Errors, Rules};
use crate::metallb::GROUP;
use crate::selector::LabelSelector;
use crate::status::FieldError;
use crate::validate::items;

pub(super) mod bgpadvertisement;
pub(super) mod bgppeer;
pub(super) mod ipaddresspool;
pub(super) mod l2advertisement;

const fn row(
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    storage: &'static str,
    rules: &'static dyn Rules,
) -> Row {
    Row {
        version: "v1beta1",
        ..grouped(
            GROUP,
            "io.metallb.v1beta1",
            kind,
            plural,
            singular,
            storage,
            rules,
        )
    }
}

/// Validates a list of label selectors.
fn check_selectors(list: &Value, path: &str, errors: &mut Errors) {
    for (index, selector) in items(list).iter().enumerate() {
        if let Err(error) = LabelSelector::from_json(selector) {
            let path = format!("{path}[{index}]");
            errors.push(FieldError::invalid(path, selector.clone(), error.0));
        }
    }
}
