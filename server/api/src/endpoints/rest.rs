//! REST handler: authenticates and routes an HTTP request, runs its verb, and encodes the response.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use trireme_flowcontrol::Classification;
use trireme_model::kinds::{self, Kinds};
use trireme_model::schema::FieldValidation;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::kinds::KindRules;
use trireme_rules::schema;

use super::Handler;
use crate::aggregation;
use crate::auth::authenticate;
use crate::endpoints::streaming::Streaming;
use crate::endpoints::{
    import, list_body, nonresource, proxy, stream_proxy, transform, watch_body,
};
use crate::filters::audit;
use crate::filters::flowcontrol::{self, FlowControl, Permit};
use crate::metrics::ResourceLabels;
use crate::registry::verb::create::CreateRequest;
use crate::registry::verb::list::{ListRequest, parse_match};
use crate::registry::verb::patch::{ApplyRequest, ClientSideFields, PatchRequest, PatchType};
use crate::registry::verb::update::UpdateRequest;
use crate::registry::verb::watch::WatchRequest;
use crate::registry::verb::{self, Caller, Outcome, Selection};
use crate::registry::{auth_review, subresource};
use crate::request::attributes::Attributes;
use crate::request::delete_options::DeleteOptions;
use crate::request::identity::Identity;
use crate::request::params::{Params, WriteOptions};
use crate::request::respond::{self, Accepted, Body, Encoding, Shape, negotiate, negotiate_full};
use crate::request::route::{self, RequestInfo, Route, Target};
use crate::request::{body, clock, compression, errors, offload, pretty};

const PATCH_TYPES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
];

/// The data collected while a REST request runs, for use when it ends: its metrics labels, its flow control
/// classification and its audit event.
struct RequestRecord {
    verb: &'static str,
    resource: ResourceLabels,
    /// The API Priority and Fairness classification, if the request went through flow control.
    classification: Option<Arc<Classification>>,
    audit_entry: Option<audit::Entry>,
}

impl RequestRecord {
    /// Waits until API Priority and Fairness admits the request with the given number of seats.
    async fn acquire_seats(
        &mut self,
        flow_control: &FlowControl,
        caller: &Caller<'_>,
        info: &RequestInfo<'_>,
        seats: u64,
    ) -> Result<Permit, Status> {
        let arrival = flow_control.enqueue(caller.identity, info.verb, info.flow_target(), seats);
        self.classification = Some(arrival.classification.clone());
        arrival.permit().await.inspect_err(|status| {
            caller
                .registry
                .metrics
                .requests
                .record_termination(&self.resource, status.code)
        })
    }
}

pub(crate) async fn handle(
    handler: &Handler,
    certificate: Option<Identity>,
    mut request: Request<Bytes>,
) -> Response<Body> {
    let started = tokio::time::Instant::now();
    let name = audit::assign_id(&mut request);
    let mut record = RequestRecord {
        verb: "other",
        resource: ResourceLabels::default(),
        classification: None,
        audit_entry: None,
    };

    // For watches and other streaming responses, the request timeout covers only the time until the response headers
    // are ready.
    let limit = handler.limits.request_timeout;
    let wants_pretty = pretty::is_requested(&request);
    let accepts_gzip = compression::is_accepted(&request);
    let (result, annotations) = {
        let authorizer = &handler.registry.authorizer;
        let dispatched = pin!(tokio::time::timeout(
            limit,
            authorizer.request_scope(dispatch(handler, certificate, request, &mut record))
        ));
        audit::collect_annotations(dispatched).await
    };
    if result.is_err() {
        handler
            .metrics
            .requests
            .record_termination(&record.resource, 504);
    }

    let mut response = match result {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => respond::failure(&status),
        Err(_) => respond::failure(&Status::timeout(
            format!(
                "request did not complete within the allotted {} s",
                limit.as_secs()
            ),
            0,
        )),
    };
    handler.metrics.requests.record(
        record.verb,
        &record.resource,
        response.status().as_u16(),
        started.elapsed(),
    );
    if let Some(classification) = &record.classification {
        flowcontrol::add_classification_headers(response.headers_mut(), classification);
    }

    if let Some(mut entry) = record.audit_entry.take() {
        entry.annotate(annotations);
        response = entry.observe_response(response).await;
    }
    response.headers_mut().insert(audit::ID_HEADER, name);
    if wants_pretty {
        response = pretty::pretty_print(response).await;
    }
    if accepts_gzip {
        response = compression::compress(response, handler.registry.store.offloader());
    }
    response
}

async fn dispatch(
    handler: &Handler,
    certificate: Option<Identity>,
    request: Request<Bytes>,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Status> {
    let path = request.uri().path();
    let headers = request.headers();
    let impersonator = audit::impersonator(&handler.auditor, &certificate, path, headers).await;
    let user =
        authenticate::authenticate_rest_request(&handler.authenticator, certificate, &request)
            .await;
    let user = user.inspect_err(|_| {
        record.audit_entry =
            audit::begin_unauthenticated(&handler.auditor, impersonator.as_ref(), &request)
    })?;
    let identity = user.identity;
    if identity.is_anonymous()
        && !handler
            .authenticator
            .issuers
            .allows_anonymous(request.uri().path())
    {
        record.audit_entry =
            audit::begin_unauthenticated(&handler.auditor, impersonator.as_ref(), &request);
        return Err(Status::unauthorized());
    }
    let limit = handler.limits.max_object_bytes;
    if request.body().len() > limit {
        return Err(errors::too_large(limit));
    }
    let caller = Caller {
        registry: &handler.registry,
        identity: &identity,
    };
    let path = request.uri().path().to_owned();
    if handler.auditor.audit().is_some() {
        // The audit event records the request body even if the request is denied, so the body is decoded before
        // authorization. If decoding may be expensive, move the request off the async runtime first.
        body::offload_if_expensive(request.body()).await;
    }
    record.audit_entry = audit::begin(&handler.auditor, impersonator.as_ref(), &identity, &request);
    if let (Some(entry), Some(constraint)) = (&mut record.audit_entry, user.constraint) {
        entry.record_impersonation_constraint(constraint);
    }
    if let Some(remote) = handler.registry.aggregation.remote_for_path(&path) {
        record.verb = "connect";
        record.resource = ResourceLabels::aggregated(&remote.name);
        let segments = route::segments(&path)?;
        segments
            .iter()
            .try_for_each(|segment| route::check_segment(segment))?;
        let info = RequestInfo::parse(&request, &segments);
        // A request that is proxied to an extension API server holds one API Priority and Fairness seat until the
        // response headers arrive. Long-running requests take no seat.
        record.verb = [
            "get", "list", "watch", "create", "update", "patch", "delete",
        ]
        .into_iter()
        .find(|verb| *verb == info.verb)
        .unwrap_or(record.verb);
        let _permit = match info.is_long_running() {
            true => None,
            false => Some(
                record
                    .acquire_seats(&handler.flow_control, &caller, &info, 1)
                    .await?,
            ),
        };
        // Authorize the request before proxying it. The extension API server may then authorize it again.
        let selectors = info.selectors(request.uri().query());
        let attributes = Attributes {
            untyped_selectors: Some(&selectors),
            ..info.attributes()
        };
        let authorizer = &handler.registry.authorizer;
        authorizer.check(&identity, &attributes).await?;
        return Box::pin(aggregation::proxy_request(
            &handler.registry.aggregation,
            &identity,
            &remote,
            request,
        ))
        .await;
    }
    let mut kinds = handler.registry.crds.kinds();
    let route = match route::parse(&kinds, &path) {
        // Do not reveal to anonymous clients which paths exist.
        Err(_) if identity.is_anonymous() => return Err(Status::unauthorized()),
        Err(error) => {
            let missing = |kinds: &Kinds, error: Status| match error.code {
                404 => route::not_found(kinds, &path),
                _ => error,
            };
            let Some((group, plural)) = route::crd_candidate(&path) else {
                return Err(missing(&kinds, error));
            };
            handler.registry.crds.wait_for_crd(group, plural).await?;
            kinds = handler.registry.crds.kinds();
            route::parse(&kinds, &path).map_err(|error| missing(&kinds, error))?
        }
        Ok(route) => route,
    };

    let Route::Resource { target, watch } = route else {
        record.verb = "get";
        let _permit = record
            .acquire_seats(
                &handler.flow_control,
                &caller,
                &RequestInfo::non_resource(&request),
                1,
            )
            .await?;
        if let Route::Import(step) = route {
            record.verb = "create";
            return Box::pin(import::serve(&caller, step, &request)).await;
        }
        return nonresource::authorize_and_serve(handler, &identity, &kinds, route, &request).await;
    };
    if identity.is_anonymous() {
        // Anonymous clients can only get individual objects that RBAC makes public, such as the cluster's discovery
        // information. Other requests are rejected without further processing.
        if *request.method() != Method::GET || target.name.is_empty() {
            return Err(Status::unauthorized());
        }
        caller.authorize("get", &target, None).await?;
    }
    record.resource = target.metric_labels();
    let params = Params::parse(request.uri().query());
    // Long-running requests have no timeout, and the query of a proxied request belongs to its backend.
    let is_stream = route::is_long_running(target.subresource_name());
    if !(watch || is_stream || params.flag("watch")) {
        params.check_timeout()?;
    }
    let resource_request = ResourceRequest {
        handler,
        caller,
        params,
        target,
        method: request.method().clone(),
        request,
    };
    let deprecation_warning = resource_request
        .target
        .kind
        .rules()
        .deprecation_warning()
        .map(str::to_owned);
    let mut response = resource_request.run(watch, record).await?;
    if let Some(deprecation_warning) = deprecation_warning {
        respond::warn(&mut response, &[deprecation_warning]);
    }
    Ok(response)
}

/// Returns true for kinds whose delete response is the object rather than a Status, as in Kubernetes. For these kinds,
/// generated clients can only decode the object.
fn delete_returns_object(kind: &kinds::Kind) -> bool {
    match kind.group() {
        "" => [
            "Pod",
            "PodTemplate",
            "Service",
            "ServiceAccount",
            "ResourceQuota",
            "PersistentVolume",
            "PersistentVolumeClaim",
        ]
        .contains(&kind.kind()),
        "storage.k8s.io" => kind != kinds::CSI_STORAGE_CAPACITY,
        group => group == "resource.k8s.io",
    }
}

/// One REST request for a resource.
struct ResourceRequest<'a> {
    handler: &'a Handler,
    caller: Caller<'a>,
    params: Params,
    target: Target,
    method: Method,
    request: Request<Bytes>,
}

impl ResourceRequest<'_> {
    fn headers(&self) -> &HeaderMap {
        self.request.headers()
    }

    async fn run(self, watch: bool, record: &mut RequestRecord) -> Result<Response<Body>, Status> {
        if stream_proxy::is_stream(&self.target) {
            record.verb = "connect";
            let ResourceRequest {
                caller,
                params,
                target,
                request,
                ..
            } = self;
            return Box::pin(stream_proxy::connect(&caller, &target, &params, request)).await;
        }

        if self.target.subresource_name() == proxy::SUBRESOURCE {
            record.verb = "connect";
            return Box::pin(proxy::connect(&self.caller, &self.target, self.request)).await;
        }
        let verb = self
            .verb(watch)
            .ok_or_else(Status::method_not_allowed_here)?;
        record.verb = verb;

        let info = RequestInfo::of(verb, &self.target);
        // A watch holds its API Priority and Fairness seats only during initialization.
        let flow_control = &self.handler.flow_control;
        let permit = record
            .acquire_seats(flow_control, &self.caller, &info, self.seats(verb))
            .await?;

        // Box the future of each verb handler. Without boxing, every request would need as much memory as the largest
        // handler's future.
        match verb {
            "watch" => self.watch().boxed(),
            "list" => self.list(permit).boxed(),
            "get" => self.get().boxed(),
            "create" => self.create().boxed(),
            "update" => self.update().boxed(),
            "patch" => self.patch().boxed(),
            "deletecollection" => self.delete_collection(permit).boxed(),
            _ => self.delete().boxed(),
        }
        .await
    }

    /// Returns the Kubernetes verb of the request, or `None` if the method is not valid for the path.
    fn verb(&self, watch: bool) -> Option<&'static str> {
        let collection = self.target.name.is_empty();
        match self.method {
            Method::GET | Method::HEAD if watch || self.params.flag("watch") => Some("watch"),
            Method::GET | Method::HEAD if collection => Some("list"),
            Method::GET | Method::HEAD => Some("get"),
            Method::POST => Some("create"),
            Method::PUT if !collection => Some("update"),
            Method::PATCH if !collection => Some("patch"),
            Method::DELETE if collection => Some("deletecollection"),
            Method::DELETE => Some("delete"),
            _ => None,
        }
    }

    /// Estimates how many API Priority and Fairness seats the request needs. For lists, and for watches that start with
    /// a list, the estimate depends on the amount of data to be read.
    fn seats(&self, verb: &str) -> u64 {
        let resumes = !matches!(self.params.text("resourceVersion"), "" | "0")
            && !self.params.flag("sendInitialEvents");
        match verb {
            "list" => {}
            "watch" if !resumes => {}
            _ => return 1,
        }
        let limit = self.params.number("limit").ok().flatten().unwrap_or(0);
        let Target {
            kind, namespace, ..
        } = &self.target;
        let estimator = &self.handler.flow_control.work_estimator;
        estimator.list_seats(kind, namespace.as_deref(), limit)
    }

    fn require_verb(&self, verb: &str) -> Result<(), Status> {
        let verbs = self
            .target
            .subresource
            .map_or(self.target.kind.verbs(), |part| part.verbs);
        if verbs.contains(&verb) {
            Ok(())
        } else {
            Err(Status::method_not_allowed_here())
        }
    }

    fn write_options(&self, kind: &str) -> Result<WriteOptions, Status> {
        let agent = self
            .headers()
            .get(header::USER_AGENT)
            .and_then(|value| value.to_str().ok())
            .unwrap_or("");
        WriteOptions::parse(&self.params, kind, agent)
    }

    async fn get(self) -> Result<Response<Body>, Status> {
        self.require_verb("get")?;
        let accepted = negotiate(self.headers())?;
        let document = verb::get::get(
            &self.caller,
            &self.target,
            self.params.text("resourceVersion"),
        )
        .await?;
        // Every format other than plain JSON requires decoding the object.
        if accepted.encoding != Encoding::Json || accepted.shape != Shape::Full {
            offload::if_large(document.json_bytes()).await;
        }
        self.object(accepted, StatusCode::OK, Outcome::of(document))
    }

    /// Builds a response with the object in the format that the client accepts.
    fn object(
        &self,
        accepted: Accepted,
        code: StatusCode,
        outcome: Outcome,
    ) -> Result<Response<Body>, Status> {
        let json = transform::object(
            accepted.shape,
            &self.target.kind,
            &outcome.document,
            self.params.text("includeObject"),
            clock::now(),
        )?;
        let mut json = transform::in_version(accepted, json);
        if self.method == Method::GET {
            respond::field_order::kind_first(&mut json);
        }
        let mut response = respond::document(accepted.encoding, code, json);
        respond::warn(&mut response, &outcome.warnings);
        Ok(response)
    }

    fn selection(&self) -> Result<Selection, Status> {
        let labels = self.params.text("labelSelector");
        let fields = self.params.text("fieldSelector");
        let mut selection = Selection::parse(&self.target.kind, labels, fields)?;
        if !self.target.name.is_empty() {
            // A legacy watch of a single object has the object's name in the path. Convert it to a field selector.
            let name_selector = format!("metadata.name={}", self.target.name);
            selection = Selection::parse(&self.target.kind, labels, &name_selector)?;
        }
        Ok(selection)
    }

    async fn list(self, permit: Permit) -> Result<Response<Body>, Status> {
        self.require_verb("list")?;
        let accepted = negotiate(self.headers())?;
        if self.params.has("sendInitialEvents") {
            let error = trireme_model::status::FieldError::forbidden(
                "sendInitialEvents",
                "sendInitialEvents is forbidden for list",
            );
            return Err(Status::invalid_kind(
                "meta.k8s.io",
                "ListOptions",
                "",
                vec![error],
            ));
        }

        let limit = self.params.number("limit")?.unwrap_or(0);
        let request = ListRequest {
            target: self.target.clone(),
            selection: self.selection()?,
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
            limit_bytes: 0,
            continue_token: self.params.text("continue").to_owned(),
            resource_version: self.params.text("resourceVersion").to_owned(),
            version_match: parse_match(self.params.text("resourceVersionMatch"))?,
            is_plain_json: accepted.encoding == Encoding::Json
                && accepted.shape == Shape::Full
                && !pretty::is_requested(&self.request),
        };
        let listed = verb::list::list(&self.caller, request).await?;
        let include = self.params.text("includeObject");
        let handler = self.handler;
        let request = &self.request;
        list_body::respond(handler, request, accepted, include, listed, permit).await
    }

    async fn watch(self) -> Result<Response<Body>, Status> {
        self.require_verb("watch")?;
        let accepted = negotiate(self.headers())?;
        if accepted.encoding == Encoding::Protobuf && self.target.kind.is_custom() {
            return Err(respond::not_acceptable());
        }
        let selection = self.selection()?;
        let target = Target {
            name: String::new(),
            ..self.target.clone()
        };
        let request = WatchRequest {
            topology_only: false,
            target,
            selection,
            resource_version: self.params.text("resourceVersion").to_owned(),
            version_match: parse_match(self.params.text("resourceVersionMatch"))?,
            send_initial_events: self.params.optional_flag("sendInitialEvents"),
            bookmarks: self.params.flag("allowWatchBookmarks"),
            timeout: self
                .params
                .number("timeoutSeconds")?
                .map(Duration::from_secs),
        };
        let watcher = verb::watch::watch(&self.caller, request).await?;
        let include = self.params.text("includeObject").to_owned();
        let streaming = Streaming::for_request(self.handler, &self.request);
        watch_body::respond(watcher, accepted, include, streaming)
    }

    async fn create(self) -> Result<Response<Body>, Status> {
        self.require_verb("create")?;
        let accepted = match self.target.kind.is_virtual() {
            true => negotiate_full(self.headers()),
            false => negotiate(self.headers()),
        }?;
        let body = self.request.body();
        self.caller
            .begin_write("create", &self.target, body)
            .await?;

        let decoded = body::decode_for_kind(&self.target.kind, &self.request)?;
        let options = self.write_options("CreateOptions")?;
        let binds = self.target.kind == *kinds::BINDING && self.target.name.is_empty();
        if self.target.kind.is_virtual() && options.validation == FieldValidation::Strict {
            let mut copy = decoded.object.clone();
            let duplicates = decoded.duplicates.clone();
            schema::check_parsed(&self.target.kind, &mut copy, duplicates, options.validation)?;
        }

        if self.target.kind.is_virtual() && !binds {
            let result_object =
                auth_review::evaluate(&self.caller, &self.target, decoded.object).await?;
            return Ok(respond::value(
                accepted.encoding,
                StatusCode::CREATED,
                &result_object,
            ));
        }

        let target = self.target.clone();
        if binds || target.subresource.is_some() {
            let caller = &self.caller;
            let object = decoded.object;
            let outcome = match target.subresource_name() {
                "" => subresource::binding::post(caller, &target, object, &options).await?,
                "binding" => subresource::binding::bind(caller, &target, object, &options).await?,
                "eviction" => {
                    subresource::eviction::evict(caller, &target, object, &options).await?
                }
                "token" => subresource::token::request(caller, &target, object, &options).await?,
                _ => return Err(Status::method_not_allowed_here()),
            };
            let result_object = outcome.document.into_value()?;
            let mut response =
                respond::value(accepted.encoding, StatusCode::CREATED, &result_object);
            respond::warn(&mut response, &outcome.warnings);
            return Ok(response);
        }

        if !target.name.is_empty() {
            return Err(Status::method_not_allowed_here());
        }
        let request = CreateRequest {
            target,
            object: decoded.object,
            duplicates: decoded.duplicates,
            options,
        };
        let outcome = verb::create::create(&self.caller, request).await?;
        self.object(accepted, StatusCode::CREATED, outcome)
    }

    async fn update(self) -> Result<Response<Body>, Status> {
        self.require_verb("update")?;
        let accepted = negotiate(self.headers())?;
        let body = self.request.body();
        self.caller
            .begin_write("update", &self.target, body)
            .await?;
        let decoded = body::decode_for_kind(&self.target.kind, &self.request)?;
        let request = UpdateRequest {
            target: self.target.clone(),
            object: decoded.object,
            duplicates: decoded.duplicates,
            options: self.write_options("UpdateOptions")?,
        };
        let outcome = verb::update::update(&self.caller, request).await?;
        let code = if outcome.created {
            StatusCode::CREATED
        } else {
            StatusCode::OK
        };
        self.object(accepted, code, outcome)
    }

    async fn patch(self) -> Result<Response<Body>, Status> {
        self.require_verb("patch")?;
        let accepted = negotiate(self.headers())?;
        self.caller
            .begin_write("patch", &self.target, self.request.body())
            .await?;

        let options = self.write_options("PatchOptions")?;
        let target = self.target.clone();
        let media_type = body::media_type(self.headers());
        let patch_type = match media_type.as_str() {
            "application/json-patch+json" => PatchType::Json,
            "application/merge-patch+json" => PatchType::Merge,
            "application/strategic-merge-patch+json" => PatchType::Strategic,
            "application/apply-patch+yaml" => {
                if self.params.text("fieldManager").is_empty() {
                    let error = trireme_model::status::FieldError::required(
                        "fieldManager",
                        "is required for apply patch",
                    );
                    return Err(Status::invalid_kind(
                        "meta.k8s.io",
                        "PatchOptions",
                        "",
                        vec![error],
                    ));
                }
                // Try JSON first, because JSON with surrogate pair escapes is not valid YAML.
                let body = self.request.body();
                let decoded = body::decode_json(body).or_else(|_| body::decode_yaml(body))?;
                // In Kubernetes, server-side apply always rejects unknown fields, regardless of `fieldValidation`. In
                // Trireme, unknown fields in built-in kinds only cause a warning, for compatibility with Trireme's
                // first release.
                let mut options = options;
                if target.kind.is_from_crd() && decoded.duplicates.is_empty() {
                    options.validation = FieldValidation::Strict;
                }
                let request = ApplyRequest {
                    target,
                    object: decoded.object,
                    duplicates: decoded.duplicates,
                    options,
                    client_side_fields: ClientSideFields::Keep,
                };
                let outcome = verb::patch::server_side(&self.caller, request).await?;
                let code = if outcome.created {
                    StatusCode::CREATED
                } else {
                    StatusCode::OK
                };
                return self.object(accepted, code, outcome);
            }
            _ => return Err(Status::unsupported_media_type(PATCH_TYPES)),
        };
        if self.params.has("force") {
            let error = trireme_model::status::FieldError::forbidden(
                "force",
                "may not be specified for non-apply patch",
            );
            return Err(Status::invalid_kind(
                "meta.k8s.io",
                "PatchOptions",
                "",
                vec![error],
            ));
        }

        let decoded = body::decode_json(self.request.body())?;
        let request = PatchRequest {
            target,
            patch_type,
            patch: decoded.object,
            duplicates: decoded.duplicates,
            options,
        };
        let outcome = verb::patch::patch(&self.caller, request).await?;
        self.object(accepted, StatusCode::OK, outcome)
    }

    fn delete_options(&self) -> Result<DeleteOptions, Status> {
        let body = self.request.body();
        let value = if body.is_empty() {
            Value::Null
        } else {
            body::decode(&self.request)?.object
        };
        DeleteOptions::parse(&value, &self.params)
    }

    async fn delete(self) -> Result<Response<Body>, Status> {
        self.require_verb("delete")?;
        let accepted = negotiate(self.headers())?;
        self.caller
            .begin_write("delete", &self.target, self.request.body())
            .await?;
        let options = self.delete_options()?;
        let outcome = verb::delete::delete(&self.caller, &self.target, &options).await?;
        // If the object was removed from the store, respond with a success Status, except for kinds that always return
        // the object. If the object is only marked for deletion, respond with the object.
        if outcome.deleted && !delete_returns_object(&self.target.kind) {
            let object = outcome.document.into_value()?;
            let status = trireme_model::status::success(
                &self.target.kind,
                &self.target.name,
                meta::uid(&object),
            );
            let mut response = respond::value(accepted.encoding, StatusCode::OK, &status);
            respond::warn(&mut response, &outcome.warnings);
            return Ok(response);
        }
        self.object(accepted, StatusCode::OK, outcome)
    }

    async fn delete_collection(self, permit: Permit) -> Result<Response<Body>, Status> {
        self.require_verb("deletecollection")?;
        let accepted = negotiate(self.headers())?;
        let selection = self.selection()?;
        self.caller
            .authorize("deletecollection", &self.target, Some(&selection))
            .await?;
        body::offload_if_expensive(self.request.body()).await;
        let options = self.delete_options()?;
        let listed = verb::delete_collection::delete_collection(
            &self.caller,
            &self.target,
            selection,
            &options,
        )
        .await?;
        let include = self.params.text("includeObject");
        let handler = self.handler;
        let request = &self.request;
        list_body::respond(handler, request, accepted, include, listed, permit).await
    }
}
