//! Configuration analysis, reported as status conditions. Finds admitted objects that have unresolved references,
//! conflict with each other, or have no or only partial effect. The codes are those of Istio's analysis messages; the
//! message texts are Trireme's.

mod addresses;
mod gateway_api;
mod gateways;
mod ownership;
mod policies;
mod rejections;
mod routing;
mod rules;
mod status;

use std::collections::BTreeMap;
use std::fmt;

use trireme_reconcile::ObjectKey;

use crate::host;
use crate::mesh::Mesh;
use crate::service::Service;

pub use ownership::warnings;
pub(crate) use policies::policy_kind;
pub use status::{CONTROLLER, StatusUpdate, pending_updates, plan};

/// The category of a problem that mesh configuration analysis finds in an object. Each category is reported as one
/// status condition type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Concern {
    /// The object refers to something that does not exist.
    Unresolved,
    /// The object conflicts with another object.
    Conflict,
    /// All or some of the object's routes are unreachable, because an earlier route matches every request.
    Shadowed,
    /// The object is valid, but only part of its configuration takes effect.
    Limited,
    /// Part of the configuration that is generated from the object would be rejected by the mesh proxies.
    Rejected,
}

impl Concern {
    pub const ALL: [Concern; 5] = [
        Concern::Unresolved,
        Concern::Conflict,
        Concern::Shadowed,
        Concern::Limited,
        Concern::Rejected,
    ];

    /// Returns the condition type for this category, and the status (`True` or `False`) that the condition has while
    /// there is a finding.
    pub fn condition(self) -> (&'static str, &'static str) {
        match self {
            Concern::Unresolved => ("ResolvedRefs", "False"),
            Concern::Conflict => ("Conflicted", "True"),
            Concern::Shadowed => ("Shadowed", "True"),
            Concern::Limited => ("Limited", "True"),
            Concern::Rejected => ("Refused", "True"),
        }
    }
}

/// A problem that mesh configuration analysis found in one object. It is reported in that object's status conditions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The object's kind, such as `VirtualService`.
    pub kind: &'static str,
    pub key: ObjectKey,
    pub concern: Concern,
    /// The Istio analysis message code, or empty if there is none.
    pub code: &'static str,
    /// The condition reason, in CamelCase.
    pub reason: &'static str,
    pub message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}: ", self.kind, self.key)?;
        if !self.code.is_empty() {
            write!(out, "[{}] ", self.code)?;
        }
        out.write_str(&self.message)
    }
}

/// Collects the findings for one object.
struct Findings<'a> {
    kind: &'static str,
    key: &'a ObjectKey,
    found: Vec<Finding>,
}

impl<'a> Findings<'a> {
    fn of(kind: &'static str, key: &'a ObjectKey) -> Findings<'a> {
        Findings {
            kind,
            key,
            found: Vec::new(),
        }
    }

    fn add(&mut self, concern: Concern, code: &'static str, reason: &'static str, message: String) {
        let finding = Finding {
            kind: self.kind,
            key: self.key.clone(),
            concern,
            code,
            reason,
            message,
        };
        if !self.found.contains(&finding) {
            self.found.push(finding);
        }
    }

    fn rejected(&mut self, message: String) {
        self.add(Concern::Rejected, "", "RefusedByProxies", message);
    }

    /// Records a reference to something that does not exist.
    fn missing(&mut self, description: &str, name: &str) {
        self.add(
            Concern::Unresolved,
            "IST0101",
            "ReferencedResourceNotFound",
            format!("Referenced {description} not found: {name:?}"),
        );
    }
}

/// Analyzes the mesh configuration and returns all problems found, sorted by kind, object and problem category.
pub fn findings(mesh: &Mesh) -> Vec<Finding> {
    let mut found = routing::findings(mesh);
    found.extend(rules::findings(mesh));
    found.extend(gateways::findings(mesh));
    found.extend(policies::findings(mesh));
    found.extend(rejections::findings(mesh));
    found.extend(ownership::findings(mesh));
    found.sort();
    found
}

/// Returns all findings, grouped by object.
pub fn by_object(mesh: &Mesh) -> BTreeMap<(&'static str, ObjectKey), Vec<Finding>> {
    let mut by_object: BTreeMap<(&'static str, ObjectKey), Vec<Finding>> = BTreeMap::new();
    for finding in findings(mesh) {
        let object = by_object.entry((finding.kind, finding.key.clone()));
        object.or_default().push(finding);
    }
    by_object
}

/// Finds the service that `host` refers to, among the services visible from `namespace`. If there is no exact match,
/// falls back to a service whose wildcard host covers `host`.
fn service<'a>(mesh: &'a Mesh, host: &str, namespace: &str) -> Option<&'a Service> {
    let registry = &mesh.view().registry;
    if let Some(exact) = registry.visible(host, namespace) {
        return Some(exact);
    }
    // `*` sorts before all letters and digits, so wildcard hosts come first.
    let wildcards = registry.all().take_while(|(name, _)| name.as_str() < "+");
    let mut wildcards = wildcards.filter(|(name, _)| host::covers(name, host));
    wildcards.find_map(|(name, _)| {
        registry
            .visible(name, namespace)
            .map(|service| service.as_ref())
    })
}
