//! L2Advertisement: which nodes announce which address pools with ARP, and on which interfaces.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::status::Errors;

use super::check_selectors;
use crate::kinds::rules::Rules;
use crate::printing::Column;
use crate::printing::cells::as_json;

pub(in crate::kinds) struct L2Advertisement;

impl Rules for L2Advertisement {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        for field in ["ipAddressPoolSelectors", "nodeSelectors"] {
            check_selectors(&object["spec"][field], &format!("spec.{field}"), errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("IPAddressPools", "The names of the announced pools."),
            Column::text(
                "IPAddressPool Selectors",
                "Label selectors for the announced pools.",
            ),
            Column::text(
                "Interfaces",
                "The interfaces on which addresses are announced.",
            ),
            Column::wide(
                "Node Selectors",
                "Label selectors for the nodes that may announce the addresses.",
            ),
        ]
    }

    fn cells(&self, object: &Value, _now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let mut cells = vec![meta::name(object).into()];
        let fields = [
            "ipAddressPools",
            "ipAddressPoolSelectors",
            "interfaces",
            "nodeSelectors",
        ];
        cells.extend(fields.iter().map(|field| as_json(&spec[*field])));
        cells
    }
}
