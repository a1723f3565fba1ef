//! Reports host ownership violations, in which an object uses a hostname that another namespace owns. Each violation is
//! reported on both the offending object and the object that owns the host. Also reports Ingresses that the built-in
//! gateway does not serve.

use std::collections::BTreeMap;

use trireme_model::istio::host_ownership::{GRANT_ANNOTATION, MODE_ANNOTATION, OWNERS_ANNOTATION};
use trireme_model::kinds;
use trireme_reconcile::{EventKind, EventRecord, Regarding};

use super::{Concern, Finding};
use crate::gateway::ingress;
use crate::mesh::Mesh;
use crate::ownership::{DenialReason, Source, Violation, violations};
use crate::view::View;

/// Maximum number of host ownership conflicts that are reported on one object. Objects in other namespaces can cause
/// these conflicts, so the limit prevents another namespace from flooding the object's status.
const MAX_MESSAGES_PER_OBJECT: usize = 8;

/// Finds host ownership violations, in which an object uses a host, port or address that its namespace may not use.
/// Returns the reasons and messages to report, keyed by the object on which to report them.
fn reports(view: &View) -> BTreeMap<Source, Vec<(&'static str, String)>> {
    let mut reports: BTreeMap<Source, Vec<(&'static str, String)>> = BTreeMap::new();
    let mut add = |source: &Source, reason, message| {
        let of_object = reports.entry(source.clone()).or_default();
        let report = (reason, message);
        if of_object.len() < MAX_MESSAGES_PER_OBJECT && !of_object.contains(&report) {
            of_object.push(report);
        }
    };
    for violation in violations(view) {
        let Violation {
            offender,
            subject,
            reason: objection,
            is_on_gateway,
        } = &violation;
        let effect = match (view.ownership.is_enforced, is_on_gateway) {
            (true, true) => "The gateway ignores the conflicting configuration".to_owned(),
            (true, false) => format!(
                "The conflicting configuration applies only to clients in namespace {}",
                offender.key.namespace
            ),
            (false, _) => format!(
                "The conflicting configuration is in effect until Namespace kube-system has the annotation \
                 {MODE_ANNOTATION}=Enforce"
            ),
        };

        let cause = match objection {
            DenialReason::OwnedBy(owner) => format!(
                "belongs to {} {}, which can share it with the annotation {GRANT_ANNOTATION}",
                owner.kind.kind(),
                owner.key
            ),
            DenialReason::Namespace(namespace) => format!("belongs to namespace {namespace}"),
            DenialReason::Assigned => {
                format!(
                    "is assigned to another namespace by the annotation {OWNERS_ANNOTATION} of Namespace kube-system"
                )
            }
            DenialReason::TooBroad => "includes destinations of other namespaces".to_owned(),
        };
        add(
            offender,
            "HostNotOwned",
            format!("The {subject} {cause}. {effect}"),
        );
        if let DenialReason::OwnedBy(owner) = objection {
            let kind = offender.kind.kind();
            let key = &offender.key;
            let message = format!(
                "{kind} {key} claims {subject}, which this object owns and has not shared with the claiming \
                 object's namespace. {effect}"
            );
            add(owner, "HostClaimedByOtherNamespace", message);
        }
    }
    reports
}

fn has_conditions(source: &Source) -> bool {
    source.kind.group() == trireme_model::istio::GROUP
}

/// Returns the host ownership violations that involve Istio objects, as `Conflict` findings. A violation is the use of
/// a host, port or address that the object's namespace may not use.
pub fn findings(mesh: &Mesh) -> Vec<Finding> {
    let mut found = Vec::new();
    for (source, reports) in reports(mesh.view())
        .into_iter()
        .filter(|(source, _)| has_conditions(source))
    {
        found.extend(reports.into_iter().map(|(reason, message)| Finding {
            kind: source.kind.kind(),
            key: source.key.clone(),
            concern: Concern::Conflict,
            code: "",
            reason,
            message,
        }));
    }
    found
}

/// Returns Warning events for problems with objects that have no status conditions, such as Ingresses. The events
/// report hostname conflicts between namespaces, and Ingresses that the built-in gateway does not serve. The caller
/// must track which events it has already recorded.
pub fn warnings(mesh: &Mesh) -> Vec<EventRecord> {
    let mut all = reports(mesh.view());
    all.retain(|source, _| !has_conditions(source));
    for ingress in ingress::all(mesh.view()) {
        if let Some(not_served) = &ingress.not_served {
            let source = Source::of(kinds::INGRESS, &ingress.object.metadata);
            all.entry(source).or_default().push(not_served.report());
        }
    }
    let mut events = Vec::new();
    for (source, reports) in all {
        events.extend(reports.into_iter().map(|(reason, message)| EventRecord {
            regarding: Regarding {
                kind: source.kind.clone(),
                namespace: source.key.namespace.clone(),
                name: source.key.name.clone(),
                uid: source.uid.clone(),
                resource_version: String::new(),
            },
            kind: EventKind::Warning,
            reason,
            message,
        }));
    }
    events
}
