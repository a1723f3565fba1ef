//! BGPAdvertisement: which nodes advertise which address pools with BGP.

use serde_json::Value;

use super::{check_selectors, row};
use crate::kinds::row::Row;
use crate::kinds::rules::{Errors, Rules};
use crate::metallb::bgp;
use crate::table::Column;
use crate::table::cells::as_json;

pub static ROW: Row = row(
    "BGPAdvertisement",
    "bgpadvertisements",
    "bgpadvertisement",
    "/registry/metallb.io/bgpadvertisements",
    &BgpAdvertisement,
);

struct BgpAdvertisement;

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
        errors.extend(bgp::Advertisement::parse(object).err().map(|it| *it));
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
            crate::meta::name(object).into(),
            as_json(&spec["ipAddressPools"]),
            as_json(&spec["peers"]),
        ]
    }
}
