//! ServiceAccount: the identity with which a pod's processes authenticate to the API.

use serde_json::Value;
use trireme_model::meta;

use crate::defaulting::each;
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;

pub(in crate::kinds) struct ServiceAccount;

impl Rules for ServiceAccount {
    /// Keeps only the name of each Secret reference, because it always refers to the ServiceAccount's namespace.
    fn default(&self, object: &mut Value) {
        for reference in each(object.as_object_mut(), "secrets") {
            meta::map_mut(reference).retain(|field, _| field == "name");
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![Column::NAME, Column::AGE]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![meta::name(object).into(), age(object, now)]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["serviceaccounts"],
            edit: &["serviceaccounts"],
            edit_creates: &["serviceaccounts/token"],
            ..Grants::default()
        }
    }
}
