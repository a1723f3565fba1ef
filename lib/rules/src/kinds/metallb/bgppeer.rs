//! BGPPeer: a router to which nodes advertise addresses.

use serde_json::Value;
use trireme_model::metallb::bgp;
use trireme_model::status::Errors;

use super::check_selectors;
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct BgpPeer;

impl Rules for BgpPeer {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        check_selectors(
            &object["spec"]["nodeSelectors"],
            "spec.nodeSelectors",
            errors,
        );
        errors.extend(bgp::Peer::parse(object).err().map(|error| *error));
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Address", "The address of the router."),
            Column::text("ASN", "The AS number of the router."),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            trireme_model::meta::name(object).into(),
            spec["peerAddress"].as_str().unwrap_or_default().into(),
            spec["peerASN"].to_string().into(),
        ]
    }
}
