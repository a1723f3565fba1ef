//! What can be done with objects. Both transports build these requests.

pub(crate) mod attempts;
pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod delete_collection;
pub(crate) mod get;
pub(crate) mod guaranteed_update;
pub(crate) mod list;
pub(crate) mod patch;
pub(crate) mod update;
pub(crate) mod watch;

use std::sync::Arc;

use trireme_model::kinds::Kind;
use trireme_model::selector::{FieldSelector, LabelSelector};
use trireme_model::status::Status;
use trireme_model::{Value, complexity, meta};

use super::Registry;
use crate::admission::{Operation, Options, Write};
use crate::request::attributes::Attributes;
use crate::request::identity::Identity;
use crate::request::route::Target;
use crate::request::{body, offload};
use crate::storage::document::Document;
use crate::storage::store::Freshness;

/// On whose behalf a verb runs.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub registry: &'a Arc<Registry>,
    pub identity: &'a Identity,
}

impl<'a> Caller<'a> {
    /// Describes a write by this caller to admission.
    pub fn write(
        &self,
        target: &'a Target,
        operation: Operation,
        options: Options<'a>,
    ) -> Write<'a> {
        let context = &self.registry.admission;
        Write::new(context, self.identity, target, operation, options)
    }

    /// To be called before the body of a write is decoded: only an authorized caller may cause that work, and if it can
    /// be expensive, it does not run on the runtime.
    pub async fn begin_write(
        &self,
        verb: &str,
        target: &Target,
        body: &[u8],
    ) -> Result<(), Status> {
        self.authorize(verb, target, None).await?;
        body::offload_if_expensive(body).await;
        // Controllers write status often, and only expressions that were validated before.
        if !self.identity.is_system_component() && complexity::has_expressions(&target.kind) {
            offload::leave_runtime().await;
        }
        Ok(())
    }

    /// Asks the authorizer; the selection matters for node agents' lists.
    pub async fn authorize(
        &self,
        verb: &str,
        target: &Target,
        selection: Option<&Selection>,
    ) -> Result<(), Status> {
        // One object of a collection is asked for by its name, however that is written.
        let name = match (target.name.as_str(), selection) {
            ("", Some(selection)) => selection.fields.exact("metadata.name").unwrap_or_default(),
            (name, _) => name,
        };
        let attributes = Attributes {
            verb,
            group: target.kind.group(),
            resource: target.kind.plural(),
            subresource: target.subresource_name(),
            // A namespace is governed by rules inside itself too.
            namespace: match target.namespace.as_deref() {
                None if target.kind == *trireme_model::kinds::NAMESPACE
                    && !target.name.is_empty() =>
                {
                    Some(&target.name)
                }
                namespace => namespace,
            },
            name,
            path: None,
            field_selector: selection.map(|selection| &selection.fields),
            label_selector: selection.map(|selection| &selection.labels),
        };
        let decision = self.registry.authorizer.check(self.identity, &attributes);
        if decision.is_ok() || self.identity.node().is_none() {
            return decision;
        }
        // What a node may see follows from its pods, which it may have met on another server first.
        self.registry
            .store
            .ensure_fresh(Freshness::Linearizable)
            .await?;
        self.registry.authorizer.check(self.identity, &attributes)
    }
}

/// What a write answers with.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub document: Document,
    pub warnings: Vec<String>,
    /// The object was made by this request, or is gone by it.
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

/// Which objects of a collection are meant.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    pub labels: LabelSelector,
    pub fields: FieldSelector,
}

impl Selection {
    pub fn parse(kind: &Kind, labels: &str, fields: &str) -> Result<Selection, Status> {
        Ok(Selection {
            labels: LabelSelector::parse(labels)
                .map_err(|error| Status::bad_request(error.to_string()))?,
            fields: FieldSelector::parse(kind, fields)?,
        })
    }

    pub fn is_everything(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything()
    }

    pub fn matches(&self, kind: &Kind, object: &Value) -> bool {
        self.labels.matches_object(object) && self.fields.matches(kind, object)
    }
}

/// Reads a `resourceVersion` parameter; empty and `0` have meanings of their own.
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

/// What a `Status` says about the object's own version and uid when they are preconditions.
pub(crate) fn check_preconditions(
    kind: &Kind,
    current: &Value,
    uid: &str,
    resource_version: &str,
) -> Result<(), Status> {
    let name = meta::name(current);
    for (what, wanted, have) in [
        ("UID", uid, meta::uid(current)),
        (
            "ResourceVersion",
            resource_version,
            meta::resource_version(current),
        ),
    ] {
        if !wanted.is_empty() && wanted != have {
            let message = format!(
                "Precondition failed: {what} in precondition: {wanted}, {what} in object meta: {have}"
            );
            return Err(Status::conflict(kind, name, &message));
        }
    }
    Ok(())
}
