//! IPAddressPool: the addresses that can be assigned to LoadBalancer Services.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::meta;
use trireme_model::metallb::AddressRange;
use trireme_model::status::{Errors, FieldError};

use super::check_selectors;
use crate::defaulting::{child, default};
use crate::kinds::rules::Rules;
use crate::printing::Column;
use crate::printing::cells::as_json;

const fn boolean_column(name: &'static str, description: &'static str) -> Column<'static> {
    Column {
        cell_type: "boolean",
        ..Column::text(name, description)
    }
}

pub(in crate::kinds) struct IpAddressPool;

impl Rules for IpAddressPool {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "autoAssign", true);
        default(spec, "avoidBuggyIPs", false);
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let ranges = items(&spec["addresses"]);
        if ranges.is_empty() {
            errors.push(FieldError::required("spec.addresses", ""));
        }
        for (index, range) in ranges.iter().enumerate() {
            if let Err(error) = range.as_str().unwrap_or_default().parse::<AddressRange>() {
                let path = format!("spec.addresses[{index}]");
                errors.push(FieldError::invalid(path, range.clone(), error));
            }
        }
        for field in ["namespaceSelectors", "serviceSelectors"] {
            let path = format!("spec.serviceAllocation.{field}");
            check_selectors(&spec["serviceAllocation"][field], &path, errors);
        }
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        let ranges = items(&object["spec"]["addresses"]).iter().enumerate();
        let unused = ranges.filter(|(_, range)| {
            let range = range.as_str().unwrap_or_default().parse::<AddressRange>();
            range.is_ok_and(|range| !range.is_ipv4())
        });
        unused
            .map(|(index, _)| {
                format!("spec.addresses[{index}]: only IPv4 addresses are assigned to Services; this range is not used")
            })
            .collect()
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            boolean_column(
                "Auto Assign",
                "Whether addresses are assigned to Services that do not request this pool.",
            ),
            boolean_column(
                "Avoid Buggy IPs",
                "Whether addresses that end in .0 or .255 are skipped.",
            ),
            Column::text("Addresses", "The address ranges of the pool."),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            meta::name(object).into(),
            spec["autoAssign"].clone(),
            spec["avoidBuggyIPs"].clone(),
            as_json(&spec["addresses"]),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds::IP_ADDRESS_POOL;
    use trireme_model::schema::FieldValidation;

    use super::*;
    use crate::schema::check;
    use crate::{defaults, validate};

    fn pool(addresses: Value) -> Value {
        let mut pool = json!({"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
            "metadata": {"name": "lan", "namespace": "metallb-system"}, "spec": {"addresses": addresses}});
        check(IP_ADDRESS_POOL, &mut pool, FieldValidation::Strict).unwrap();
        defaults::apply(IP_ADDRESS_POOL, &mut pool);
        pool
    }

    #[test]
    fn valid_metallb_pools_are_accepted() {
        let valid = pool(json!(["192.0.2.0/28", "192.0.2.32-192.0.2.40"]));
        assert!(validate::create(IP_ADDRESS_POOL, &valid).is_empty());
        assert_eq!(valid["spec"]["autoAssign"], true);
        assert!(validate::warnings(IP_ADDRESS_POOL, &valid).is_empty());
        let both = pool(json!(["192.0.2.0/28", "2001:db8::/120"]));
        assert!(validate::create(IP_ADDRESS_POOL, &both).is_empty());
        assert_eq!(validate::warnings(IP_ADDRESS_POOL, &both).len(), 1);
    }

    #[test]
    fn errors_identify_the_invalid_entry() {
        let fields = |pool: &Value| {
            let errors = validate::create(IP_ADDRESS_POOL, pool);
            let fields = errors.into_iter().map(|error| error.field);
            fields.collect::<Vec<_>>()
        };
        assert_eq!(fields(&pool(json!([]))), ["spec.addresses"]);
        let invalid = pool(json!(["192.0.2.0/28", "192.0.2.7"]));
        assert_eq!(fields(&invalid), ["spec.addresses[1]"]);
        let mut invalid = pool(json!(["192.0.2.0/28"]));
        invalid["spec"]["serviceAllocation"] =
            json!({"serviceSelectors": [{"matchExpressions": [{"key": "a", "operator": "Is"}]}]});
        assert_eq!(
            fields(&invalid),
            ["spec.serviceAllocation.serviceSelectors[0]"]
        );
    }
}
