//! Istio's kinds. They are built in, but look like custom resources to clients. All API versions of a kind share the
//! same stored objects. A kind that has a v1 version is stored as v1. Before an object is defaulted and validated,
//! `trireme_model::istio` converts its deprecated fields to their current equivalents.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::status::Errors;

use super::rules::{Grants, Rules};
use crate::checks::istio::Report;
use crate::printing::{Column, since};

pub(super) mod authorizationpolicy;
pub(super) mod clusterrbacconfig;
pub(super) mod destinationrule;
pub(super) mod envoyfilter;
pub(super) mod gateway;
pub(super) mod gateway_api;
pub(super) mod meshpolicy;
pub(super) mod peerauthentication;
pub(super) mod policy;
pub(super) mod proxyconfig;
pub(super) mod requestauthentication;
pub(super) mod serviceentry;
pub(super) mod servicerole;
pub(super) mod servicerolebinding;
pub(super) mod sidecar;
pub(super) mod telemetry;
pub(super) mod virtualservice;
pub(super) mod workloadentry;

/// The [`Rules`] of an Istio kind, shared by all of its versions.
pub(super) struct IstioRules {
    /// Validates an object and returns its errors and warnings.
    report: fn(&Value) -> Report,
    columns: &'static [Column<'static>],
    cells: fn(&Value) -> Vec<Value>,
    grants: Grants,
}

/// Returns the default RBAC permissions for an Istio resource: the built-in `view` ClusterRole can read it, and the
/// `edit` ClusterRole can write it.
const fn grants(resource: &'static [&'static str]) -> Grants {
    Grants {
        view: resource,
        edit_reads: &[],
        edit: resource,
        edit_creates: &[],
        admin: &[],
    }
}

/// Returns the validation, table and RBAC settings for an Istio kind whose `kubectl get` output has only name and age
/// columns. `report` validates an object of the kind.
const fn basic_rules(
    report: fn(&Value) -> Report,
    resource: &'static [&'static str],
) -> IstioRules {
    IstioRules {
        report,
        columns: &[Column::NAME, Column::CREATED],
        cells: |object| {
            vec![
                meta::name(object).into(),
                meta::creation_timestamp(object).into(),
            ]
        },
        grants: grants(resource),
    }
}

impl Rules for IstioRules {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn status_can_update_metadata(&self) -> bool {
        false
    }

    /// As with custom resources, an object has no status until a controller writes the status.
    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        errors.extend((self.report)(object).errors);
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        (self.report)(object).warnings
    }

    fn columns(&self) -> Vec<Column<'_>> {
        self.columns.to_vec()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let mut cells = (self.cells)(object);
        for (column, cell) in self.columns.iter().zip(&mut cells) {
            if column.cell_type == Column::CREATED.cell_type
                && let Some(time) = cell.as_str()
            {
                *cell = since(time, now).into();
            }
        }
        cells
    }

    fn grants(&self) -> Grants {
        self.grants
    }
}
