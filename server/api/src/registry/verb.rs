//! The implementations of the API verbs, such as get, create and watch. The REST and gRPC handlers both call them, with
//! the same request types.

pub(crate) mod attempts;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod delete_collection;
pub(crate) mod get;
pub(crate) mod guaranteed_update;
pub(crate) mod import;
pub(crate) mod list;
pub(crate) mod patch;
pub(crate) mod update;
pub(crate) mod watch;

use std::sync::Arc;

use trireme_model::istio::host_ownership::CLAIMING_KINDS;
use trireme_model::kinds::{Kind, NAMESPACE, NODE, POD, RESOURCE_QUOTA, SERVICE};
use trireme_model::selector::{FieldSelector, LabelSelector};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::expression_cost;

use super::Registry;
use crate::admission::{Operation, Options, Write};
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::route::Target;
use crate::request::{body, offload};
use crate::storage::document::Document;
use crate::storage::store::Freshness;

/// The context in which an API verb runs: the resource registry, and the identity of the user who made the request.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub registry: &'a Arc<Registry>,
    pub identity: &'a Identity,
}

impl<'a> Caller<'a> {
    /// Builds the description of a write by this caller, which admission takes as its input.
    pub fn write(
        &self,
        target: &'a Target,
        operation: Operation,
        options: Options<'a>,
    ) -> Write<'a> {
        let context = &self.registry.admission;
        Write::new(context, self.identity, target, operation, options)
    }

    /// Authorizes a write, and moves it off the async runtime if it may be expensive. Must be called before the body is
    /// decoded, so that only authorized callers can make the server do expensive decoding.
    pub async fn begin_write(
        &self,
        verb: &str,
        target: &Target,
        body: &[u8],
    ) -> Result<(), Status> {
        self.authorize(verb, target, None).await?;
        body::offload_if_expensive(body).await;
        // If the kind contains CEL expressions, which are expensive to validate, move the write off the async runtime.
        // Writes by system components are exempt. Controllers update status often, and those updates contain only
        // expressions that were already validated.
        if !self.identity.is_system_component() && expression_cost::has_expressions(&target.kind) {
            offload::leave_runtime().await;
        }
        if admission_scans_namespace(verb, target) {
            offload::leave_runtime().await;
        }
        Ok(())
    }

    /// Authorizes the request. `selection` is needed because the Node authorizer allows some lists only with specific
    /// selectors.
    pub async fn authorize(
        &self,
        verb: &str,
        target: &Target,
        selection: Option<&Selection>,
    ) -> Result<(), Status> {
        // A `metadata.name` field selector is authorized like a request for that name.
        let name = match (target.name.as_str(), selection) {
            ("", Some(selection)) => selection.fields.exact("metadata.name").unwrap_or_default(),
            (name, _) => name,
        };
        let attributes = Attributes {
            verb,
            group: target.kind.group(),
            version: target.kind.version(),
            resource: target.kind.plural(),
            subresource: target.subresource_name(),
            // Access to a Namespace object can also be granted by the RoleBindings in that namespace.
            namespace: match target.namespace.as_deref() {
                None if target.kind == *NAMESPACE && !target.name.is_empty() => Some(&target.name),
                namespace => namespace,
            },
            name,
            path: None,
            field_selector: selection.map(|selection| &selection.fields),
            label_selector: selection.map(|selection| &selection.labels),
            untyped_selectors: None,
            is_network_view: selection.is_some_and(|selection| selection.is_network_view),
        };

        let authorizer = &self.registry.authorizer;
        let decision = authorizer.check(self.identity, &attributes).await;
        if decision.is_ok() || self.identity.node().is_none() {
            return decision;
        }

        // The Node authorizer grants access based on the pods that are bound to the node. The node may have learned of
        // a new pod from a server that is more up to date than this server. Wait for this server to catch up, and then
        // authorize the request again.
        self.registry
            .store
            .ensure_fresh(Freshness::Linearizable)
            .await?;
        authorizer.check(self.identity, &attributes).await
    }
}

/// Returns true if admission may read whole collections of a namespace for this write. It recounts the usage of a
/// ResourceQuota when its status is written, and checks the existing pods when the labels of a Namespace change. It
/// also compares a Service with the workloads, and an object that claims hostnames with the existing claims.
fn admission_scans_namespace(verb: &str, target: &Target) -> bool {
    match target.subresource_name() {
        "status" => target.kind == *RESOURCE_QUOTA,
        "" if target.kind == *NAMESPACE => matches!(verb, "update" | "patch"),
        "" if matches!(verb, "create" | "update" | "patch") => {
            target.kind == *SERVICE || CLAIMING_KINDS.contains(&&target.kind)
        }
        _ => false,
    }
}

/// The result of a write.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub document: Document,
    pub warnings: Vec<String>,
    /// True if this request created the object. The next field, `deleted`, is true if the request removed the object
    /// from the store.
    pub created: bool,
    pub deleted: bool,
}

impl Outcome {
    pub fn of(document: Document) -> Outcome {
        Outcome {
            document,
            warnings: Vec::new(),
            created: false,
            deleted: false,
        }
    }
}

/// The label and field selectors of a collection request.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    pub labels: LabelSelector,
    pub fields: FieldSelector,
    /// True if the endpoint reduces the objects to their [network view](crate::storage::network_view).
    pub is_network_view: bool,
}

impl Selection {
    pub fn parse(kind: &Kind, labels: &str, fields: &str) -> Result<Selection, Status> {
        Ok(Selection {
            labels: LabelSelector::parse(labels)
                .map_err(|error| Status::bad_request(error.to_string()))?,
            fields: FieldSelector::parse(kind, fields)?,
            is_network_view: false,
        })
    }

    /// Switches to the network view if a node selects other Nodes, or the pods of other nodes.
    pub fn reduce_for_node(&mut self, identity: &Identity, kind: &Kind) {
        let own_field = match kind {
            kind if kind == NODE => "metadata.name",
            kind if kind == POD => "spec.nodeName",
            _ => return,
        };
        self.is_network_view = identity
            .node()
            .is_some_and(|node| self.fields.exact(own_field) != Some(node));
    }

    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    /// Returns the storage key of the only object that can match, if the selectors and the target name one.
    pub fn single_key(&self, target: &Target) -> Option<String> {
        let name = self
            .fields
            .exact("metadata.name")
            .filter(|name| !name.is_empty())?;
        let is_unique = target.namespace.is_some() || !target.kind.is_namespaced();
        is_unique.then(|| target.kind.key(target.namespace(), name))
    }

    /// Returns the name of the node if only the pods of one node can match.
    pub fn single_node(&self, kind: &Kind) -> Option<&str> {
        self.fields
            .exact("spec.nodeName")
            .filter(|node| kind == POD && !node.is_empty())
    }

    pub fn matches(&self, kind: &Kind, object: &Value) -> bool {
        self.labels.matches_object(object) && self.fields.matches(kind, object)
    }
}

/// Parses a `resourceVersion` parameter. Returns `None` if it is empty, which has a different meaning from `0`.
pub(crate) fn parse_version(text: &str) -> Result<Option<u64>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| {
        Status::bad_request(format!(
            "resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}

/// Checks the UID and resourceVersion preconditions. An empty value is not checked.
pub(crate) fn check_preconditions(
    kind: &Kind,
    current: &Value,
    uid: &str,
    resource_version: &str,
) -> Result<(), Status> {
    let name = meta::name(current);
    for (field, expected, actual) in [
        ("UID", uid, meta::uid(current)),
        (
            "ResourceVersion",
            resource_version,
            meta::resource_version(current),
        ),
    ] {
        if !expected.is_empty() && expected != actual {
            let message = format!(
                "Precondition failed: {field} in precondition: {expected}, {field} in object meta: {actual}"
            );
            return Err(Status::conflict(kind, name, &message));
        }
    }
    Ok(())
}
