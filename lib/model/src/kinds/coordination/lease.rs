//! Lease: a lock with a holder and an expiry time, used for leader election and heartbeats.

use serde_json::Value;

use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Grants, Rules, age};
use crate::meta;
use crate::status::FieldError;
use crate::table::{Column, cells};
use crate::validate::not_negative;

pub static ROW: Row = grouped(
    "coordination.k8s.io",
    "io.k8s.api.coordination.v1",
    "Lease",
    "leases",
    "lease",
    "/registry/coordination.k8s.io/leases",
    &Lease,
);

struct Lease;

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
