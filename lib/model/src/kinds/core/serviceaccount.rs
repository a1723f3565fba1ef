//! ServiceAccount: the identity with which a pod's processes authenticate to the API.

use serde_json::Value;

use crate::kinds::row::{CREATE, Row, core, typed_subresource};
use crate::kinds::rules::{Grants, Rules, age};
use crate::meta;
use crate::table::Column;

pub static ROW: Row = Row {
    short_names: &["sa"],
    subresources: &[typed_subresource(
        "token",
        CREATE,
        "authentication.k8s.io",
        "TokenRequest",
        "io.k8s.api.authentication.v1.TokenRequest",
    )],
    ..core(
        "ServiceAccount",
        "serviceaccounts",
        "serviceaccount",
        "/registry/serviceaccounts",
        &ServiceAccount,
    )
};

struct ServiceAccount;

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
