//! BGPAdvertisement: which nodes advertise which address pools with BGP.

use serde_json::Value;
use trireme_model::metallb::bgp;
use trireme_model::status::Errors;

use super::check_selectors;
use crate::kinds::rules::Rules;
use crate::printing::Column;
use crate::printing::cells::as_json;

pub(in crate::kinds) struct BgpAdvertisement;

impl Rules for BgpAdvertisement {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        check_selectors(
            &object["spec"]["ipAddressPoolSelectors"],
            "spec.ipAddressPoolSelectors",
            errors,
        );
        check_selectors(
            &object["spec"]["nodeSelectors"],
            "spec.nodeSelectors",
            errors,
        );
        errors.extend(bgp::Advertisement::parse(object).err().map(|error| *error));
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("IPAddressPools", "The names of the advertised pools."),
            Column::text("Peers", "The names of the BGPPeers."),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            trireme_model::meta::name(object).into(),
            as_json(&spec["ipAddressPools"]),
            as_json(&spec["peers"]),
        ]
    }
}
