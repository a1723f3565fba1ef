//! The context of one gRPC call: its caller, its target, flow control, audit and metrics.

use std::sync::Arc;

use tonic::{Response, Status as GrpcStatus};
use trireme_model::schema::FieldValidation;
use trireme_model::status::Status;
use trireme_proto::v1;

use super::message;
use crate::endpoints::Handler;
use crate::endpoints::grpc::{add_warnings, status};
use crate::filters::audit::{AuditResponse, CompletionGuard, Entry, Impersonator, Origin, Peer};
use crate::filters::flowcontrol::Arrival;
use crate::metrics::ResourceLabels;
use crate::registry::verb::{Caller, Outcome, Selection};
use crate::request::body;
use crate::request::identity::Identity;
use crate::request::params::{WriteOptions, manager_of};
use crate::request::route::{RequestInfo, Target};

/// The state of one gRPC call: the caller's identity, and the data that is recorded in the metrics and the audit log.
pub(super) struct Call {
    /// The request URI in the audit log.
    pub path: std::borrow::Cow<'static, str>,
    pub handler: Arc<Handler>,
    pub identity: Identity,
    pub agent: String,
    pub verb: &'static str,
    pub resource: ResourceLabels,
    pub started: tokio::time::Instant,
    pub peer: Option<Peer>,
    /// The authenticated user, if the call uses impersonation.
    pub impersonator: Option<Impersonator>,
    /// The call's audit event.
    pub audit_entry: Option<Entry>,
    pub warnings: Vec<String>,
}

impl Call {
    /// Returns the context of one operation within this call.
    pub fn part(&self, verb: &'static str) -> Call {
        Call {
            path: self.path.clone(),
            handler: self.handler.clone(),
            identity: self.identity.clone(),
            agent: self.agent.clone(),
            impersonator: self.impersonator.clone(),
            verb,
            resource: ResourceLabels::default(),
            audit_entry: None,
            warnings: Vec::new(),
            ..*self
        }
    }

    pub fn caller(&self) -> Caller<'_> {
        Caller {
            registry: &self.handler.registry,
            identity: &self.identity,
        }
    }

    /// Submits the call to API Priority and Fairness, where it may be queued.
    pub fn enqueue(&self, resource: &Option<v1::Resource>, namespace: &str) -> Arrival {
        self.enqueue_with_seats(resource, namespace, 1)
    }

    /// Submits a list call to API Priority and Fairness, with a number of seats estimated from the size of the list.
    /// `limit` is the maximum number of objects to list, or 0 for no limit.
    pub fn enqueue_list(
        &self,
        resource: &Option<v1::Resource>,
        namespace: &str,
        limit: u64,
    ) -> Arrival {
        let kinds = self.handler.registry.crds.kinds();
        let kind = resource.as_ref().and_then(|resource| {
            kinds.find(&resource.group, &resource.version, &resource.resource)
        });
        let namespace = Some(namespace).filter(|namespace| !namespace.is_empty());
        let seats = kind.map_or(1, |kind| {
            self.handler
                .flow_control
                .work_estimator
                .list_seats(kind, namespace, limit)
        });
        self.enqueue_with_seats(resource, namespace.unwrap_or_default(), seats)
    }

    pub fn enqueue_with_seats(
        &self,
        resource: &Option<v1::Resource>,
        namespace: &str,
        seats: u64,
    ) -> Arrival {
        let none = v1::Resource::default();
        let resource = resource.as_ref().unwrap_or(&none);
        let target = trireme_flowcontrol::Target::Resource {
            group: &resource.group,
            resource: &resource.resource,
            subresource: &resource.subresource,
            namespace,
        };
        let flow_control = &self.handler.flow_control;
        flow_control.enqueue(&self.identity, self.kubernetes_verb(), target, seats)
    }

    pub fn kubernetes_verb(&self) -> &'static str {
        match self.verb {
            "apply" => "patch",
            verb => verb,
        }
    }

    pub async fn target(
        &mut self,
        resource: &Option<v1::Resource>,
        namespace: &str,
        name: &str,
    ) -> Result<Target, Status> {
        let resource = resource
            .as_ref()
            .ok_or_else(|| Status::bad_request("resource: Required value"))?;
        let v1::Resource {
            group,
            version,
            resource,
            subresource,
        } = resource;
        if self
            .handler
            .registry
            .crds
            .kinds()
            .find(group, version, resource)
            .is_none()
            && group.contains('.')
        {
            // The resource type is unknown, but its CRD may just have been created through another API server. Wait for
            // the CRD to reach this server.
            self.handler
                .registry
                .crds
                .wait_for_crd(group, resource)
                .await?;
        }

        let kinds = self.handler.registry.crds.kinds();
        let target = Target::build(
            &kinds,
            group,
            version,
            resource,
            namespace,
            name,
            subresource,
        )?;
        let verbs = target
            .subresource
            .map_or(target.kind.verbs(), |subresource| subresource.verbs);
        if !verbs.contains(&self.kubernetes_verb()) {
            return Err(Status::method_not_allowed_here());
        }

        self.resource = target.metric_labels();
        self.audit_entry = self.begin_audit(self.kubernetes_verb(), &target);
        Ok(target)
    }

    /// Resolves a collection and parses its label and field selectors.
    pub async fn target_with_selection(
        &mut self,
        resource: &Option<v1::Resource>,
        namespace: &str,
        labels: &str,
        fields: &str,
    ) -> Result<(Target, Selection), Status> {
        let target = self.target(resource, namespace, "").await?;
        let selection = Selection::parse(&target.kind, labels, fields)?;
        Ok((target, selection))
    }

    /// Starts an audit event if the audit policy covers the request.
    pub fn begin_audit(&self, verb: &str, target: &Target) -> Option<Entry> {
        self.handler.auditor.audit()?;
        let id = crate::request::uid::generate();
        let impersonator = self
            .impersonator
            .as_ref()
            .map(|impersonator| &impersonator.0);
        let origin = Origin {
            id: &id,
            user: impersonator.unwrap_or(&self.identity),
            impersonated: impersonator.map(|_| &self.identity),
            uri: &self.path,
            agent: &self.agent,
            sources: self.peer.iter().map(|peer| peer.0.to_string()).collect(),
        };
        Entry::begin(
            &self.handler.auditor,
            &origin,
            &RequestInfo::of(verb, target),
        )
    }

    /// Authorizes a write request, and then decodes the JSON object in the request. If the call is audited, also
    /// records the object in the audit event.
    pub async fn decode(
        &mut self,
        verb: &str,
        target: &Target,
        json: &[u8],
    ) -> Result<body::Decoded, Status> {
        let allowed = self.caller().begin_write(verb, target, json).await;
        if let Some(entry) = &mut self.audit_entry {
            // Decode the object even if authorization failed, because the audit log also records the objects of denied
            // calls.
            body::offload_if_expensive(json).await;
            let decoded =
                body::decode_json(json).inspect(|decoded| entry.record_request(&decoded.object));
            return allowed.and(decoded);
        }
        allowed.and_then(|()| body::decode_json(json))
    }

    /// Resolves the target of a request for a single object, and requires its name and namespace.
    pub async fn object(
        &mut self,
        resource: &Option<v1::Resource>,
        namespace: &str,
        name: &str,
    ) -> Result<Target, Status> {
        let target = self.target(resource, namespace, name).await?;
        if target.name.is_empty() {
            return Err(Status::bad_request("name: Required value"));
        }
        if target.kind.is_namespaced() && target.namespace.is_none() {
            return Err(Status::bad_request("namespace: Required value"));
        }
        Ok(target)
    }

    pub fn options(&self, dry_run: bool, field_manager: String, validation: i32) -> WriteOptions {
        let field_manager = if field_manager.is_empty() {
            manager_of(&self.agent)
        } else {
            field_manager
        };
        WriteOptions {
            dry_run,
            field_manager,
            validation: match v1::Validation::try_from(validation) {
                Ok(v1::Validation::Warn) => FieldValidation::Warn,
                Ok(v1::Validation::Ignore) => FieldValidation::Ignore,
                _ => FieldValidation::Strict,
            },
            force: false,
        }
    }

    /// Converts the result of a write to a gRPC object message, and saves the write's warnings for the response
    /// metadata.
    pub fn record_outcome(&mut self, outcome: Outcome) -> v1::Object {
        self.warnings.extend(outcome.warnings);
        message(&outcome.document)
    }

    /// Finishes a unary call, and records its response in the audit log.
    pub fn finish<T: AuditResponse>(
        mut self,
        result: Result<T, Status>,
    ) -> Result<Response<T>, GrpcStatus> {
        if let Some(entry) = self.audit_entry.take() {
            entry.finish_call(&result, AuditResponse::to_audit_json);
        }
        self.into_response(result)
    }

    /// Records the start of a streaming response in the audit log. The returned guard records its end.
    pub fn begin_stream<T>(&mut self, result: &Result<T, Status>) -> Option<CompletionGuard> {
        let mut entry = self.audit_entry.take()?;
        if result.is_err() {
            entry.finish_call(result, |_| None);
            return None;
        }
        entry.started(200);
        Some(CompletionGuard::new(entry, 200))
    }

    pub fn record_metrics<T>(&self, result: &Result<T, Status>) {
        let code = result.as_ref().map_or_else(|status| status.code, |_| 200);
        self.handler.metrics.requests.record(
            self.kubernetes_verb(),
            &self.resource,
            code,
            self.started.elapsed(),
        );
    }

    pub fn into_response<T>(self, result: Result<T, Status>) -> Result<Response<T>, GrpcStatus> {
        self.record_metrics(&result);
        let mut response = result.map(Response::new).map_err(|error| status(&error))?;
        add_warnings(response.metadata_mut(), &self.warnings);
        Ok(response)
    }
}
