//! Istio's kinds. They are built in, but look like custom resources to clients. All API versions of a kind share the
//! same stored objects. A kind that has a v1 version is stored as v1. Before an object is defaulted and validated,
//! `crate::istio` converts its deprecated fields to their current equivalents.

use serde_json::Value;

use super::row::{Row, STATUS, grouped};
use super::rules::{Errors, Grants, Rules};
use crate::istio::{GROUP, SECURITY_GROUP, v1alpha1_security};
use crate::meta;
use crate::table::{Column, since};
use crate::validate::istio::Report;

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
struct IstioRules {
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

/// The kind, resource names, short names and storage prefix of an Istio kind.
struct Names {
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    short: &'static [&'static str],
    storage: &'static str,
}

const fn row(
    names: &Names,
    version: &'static str,
    package: &'static str,
    rules: &'static IstioRules,
) -> Row {
    Row {
        version,
        short_names: names.short,
        categories: &["istio-io", "networking-istio-io"],
        subresources: &[STATUS],
        ..grouped(
            GROUP,
            package,
            names.kind,
            names.plural,
            names.singular,
            names.storage,
            rules,
        )
    }
}

/// Builds the API metadata (`Row`), such as names, version and subresources, for one version of a kind in the
/// `security.istio.io` group.
const fn security(
    names: &Names,
    version: &'static str,
    package: &'static str,
    stored: Option<&'static Row>,
    rules: &'static IstioRules,
) -> Row {
    Row {
        group: SECURITY_GROUP,
        categories: &["istio-io", "security-istio-io"],
        stored,
        ..row(names, version, package, rules)
    }
}

/// Builds the API metadata (`Row`), such as names, version and subresources, for a kind in Istio 1.4's
/// `authentication.istio.io` group.
const fn authentication(names: &Names, rules: &'static IstioRules) -> Row {
    Row {
        group: v1alpha1_security::AUTHENTICATION_GROUP,
        categories: &["istio-io", "authentication-istio-io"],
        ..row(names, "v1alpha1", "io.istio.authentication.v1alpha1", rules)
    }
}

/// Builds the API metadata (`Row`), such as names, version and subresources, for a kind in Istio 1.4's `rbac.istio.io`
/// group.
const fn rbac(names: &Names, rules: &'static IstioRules) -> Row {
    Row {
        group: v1alpha1_security::RBAC_GROUP,
        categories: &["istio-io", "rbac-istio-io"],
        ..row(names, "v1alpha1", "io.istio.rbac.v1alpha1", rules)
    }
}

const fn v1(names: &Names, rules: &'static IstioRules) -> Row {
    row(names, "v1", "io.istio.networking.v1", rules)
}

const fn v1beta1(names: &Names, rules: &'static IstioRules, stored: &'static Row) -> Row {
    Row {
        stored: Some(stored),
        ..row(names, "v1beta1", "io.istio.networking.v1beta1", rules)
    }
}

const fn v1alpha3(names: &Names, rules: &'static IstioRules, stored: &'static Row) -> Row {
    Row {
        stored: Some(stored),
        ..row(names, "v1alpha3", "io.istio.networking.v1alpha3", rules)
    }
}
