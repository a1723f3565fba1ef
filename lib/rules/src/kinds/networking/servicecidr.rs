//! ServiceCIDR: the CIDRs from which cluster IPs are allocated, one per IP family.

use serde_json::Value;
use trireme_model::cidr::IpRange;
use trireme_model::json::items;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};

use crate::checks::check_immutable;
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::strings;

pub(in crate::kinds) struct ServiceCidr;

impl Rules for ServiceCidr {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        let cidrs = &object["spec"]["cidrs"];
        if items(cidrs).is_empty() {
            errors.push(FieldError::required(
                "spec.cidrs",
                "at least one CIDR required",
            ));
        }

        let mut families = Vec::new();
        for (index, cidr) in items(cidrs).iter().enumerate() {
            let cidr = cidr.as_str().unwrap_or_default();
            let detail = match cidr.parse::<IpRange>() {
                Err(error) => format!("must be a valid CIDR value, such as 10.9.8.0/24: {error}"),
                Ok(range) if range.to_string() != cidr => {
                    format!("must be in canonical form (\"{range}\")")
                }
                Ok(range) if families.contains(&range.family()) => {
                    "may specify no more than one CIDR for each IP family".to_owned()
                }
                Ok(range) => {
                    families.push(range.family());
                    continue;
                }
            };
            errors.push(FieldError::invalid(
                format!("spec.cidrs[{index}]"),
                cidr,
                detail,
            ));
        }
    }

    /// Existing CIDRs are immutable, but a CIDR of the other IP family may be appended.
    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        if !items(&new["spec"]["cidrs"]).starts_with(items(&old["spec"]["cidrs"])) {
            check_immutable(new, old, &["spec", "cidrs"], "field is immutable", errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "CIDRs",
                "The CIDRs from which cluster IPs are allocated, one per IP family.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            strings(&object["spec"], "cidrs").join(",").into(),
            age(object, now),
        ]
    }
}
