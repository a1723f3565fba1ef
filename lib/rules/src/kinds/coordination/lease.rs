//! Lease: a lock with a holder and an expiry time, used for leader election and heartbeats.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::not_negative;

use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::{Column, cells};

pub(in crate::kinds) struct Lease;

impl Rules for Lease {
    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn requires_resource_version(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        if let Some(seconds) = spec["leaseDurationSeconds"].as_i64()
            && seconds <= 0
        {
            errors.push(FieldError::invalid(
                "spec.leaseDurationSeconds",
                seconds,
                "must be greater than 0",
            ));
        }
        not_negative(spec, "spec", &["leaseTransitions"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Holder", "The identity of the lease holder."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let holder = cells::string(&object["spec"], "holderIdentity");
        vec![meta::name(object).into(), holder.into(), age(object, now)]
    }

    fn grants(&self) -> Grants {
        Grants {
            edit_reads: &["leases"],
            edit: &["leases"],
            ..Grants::default()
        }
    }
}
