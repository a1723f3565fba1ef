//! ServiceAccount: the identity with which a pod's processes authenticate to the API.

use serde_json::Value;
use trireme_model::meta;

use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;

pub(in crate::kinds) struct ServiceAccount;

impl Rules for ServiceAccount {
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
