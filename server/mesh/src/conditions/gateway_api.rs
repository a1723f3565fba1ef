//! Gateway API reconciliation: computes the status of managed GatewayClasses, Gateways and routes, and deploys
//! dedicated gateway proxies.

mod features;

use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_model::istio::Object;
use trireme_model::istio::gateway_api::{
    CONTROLLER, GROUP, Gateway, GatewayClass, Listener, WAYPOINT_CLASS,
};
use trireme_model::kinds::{self, Kind};
use trireme_reconcile::{
    Action, EventKind, EventRecord, Intent, ObjectKey, Regarding, Subresource,
};

use crate::gateway::api::attachment::{AnyRoute, attached, kinds_of};
use crate::gateway::api::{
    CONFLICT_REASONS, ConditionError, HOSTNAME_CONFLICT, ManagedGateway, deployment, route_kinds,
};
use crate::gateway::servers;
use crate::mesh::Mesh;
use crate::route::{Context, api_rule};
use crate::view::View;
use crate::workload::Workload;
use crate::{ownership, validate};

/// The field manager for this controller's writes.
const MANAGER: &str = "gateway-controller";
/// The Gateway API's limit on `status.addresses`.
const MAX_ADDRESSES: usize = 16;
/// Gateway API condition types that are removed from the status when they no longer apply, instead of being set to
/// `False`.
const TRANSIENT_CONDITIONS: [&str; 2] = ["Conflicted", "PartiallyInvalid"];

/// A status condition to write, as a tuple: the condition type, whether its status is `True`, and its reason and
/// message.
type Condition = (&'static str, bool, ConditionError);

/// Returns the writes needed to reconcile Gateway API objects. Empty if everything is up to date.
pub fn intents(mesh: &Mesh, now: Timestamp) -> Vec<Intent> {
    let view = mesh.view();
    let managed = view
        .api
        .classes
        .values()
        .filter(|class| class.spec.controller_name == CONTROLLER);
    let mut intents: Vec<Intent> = managed
        .filter_map(|class| class_status(class, now))
        .collect();
    for gateway in ManagedGateway::all(view) {
        intents.extend(gateway_status(view, &gateway, now));
        let key = gateway.key();
        let metadata = &gateway.object.metadata;
        let failure = EventRecord {
            regarding: Regarding {
                kind: kinds::KUBERNETES_GATEWAY.clone(),
                namespace: key.namespace.clone(),
                name: key.name.clone(),
                uid: metadata.uid.clone().unwrap_or_default(),
                resource_version: metadata.resource_version.clone().unwrap_or_default(),
            },
            kind: EventKind::Warning,
            reason: "FailedDeploy",
            message: "Failed to deploy the Gateway's proxies".to_owned(),
        };
        intents.extend(
            deployment::actions(view, &gateway)
                .into_iter()
                .map(|action| Intent {
                    failure_event: Some(failure.clone()),
                    ..intent(
                        format!("deploy dedicated proxies for Gateway {key}"),
                        action,
                    )
                }),
        );
    }

    let gateways = view.api.gateways.values();
    let waypoints = gateways.filter(|gateway| gateway.spec.gateway_class_name == WAYPOINT_CLASS);
    intents.extend(waypoints.filter_map(|waypoint| waypoint_status(waypoint, now)));
    intents.extend(deployment::unused_object_deletions(view).map(|action| {
        intent(
            "the owning Gateway no longer uses these dedicated proxies".to_owned(),
            action,
        )
    }));
    intents.extend(AnyRoute::all(view).filter_map(|route| route_status(mesh, route, now)));
    intents
}

fn intent(reason: String, action: Action) -> Intent {
    Intent {
        controller: MANAGER,
        reason,
        action,
        wave: 0,
        event: None,
        absent: Vec::new(),
        failure_event: None,
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Compares two JSON values, treating an empty list as equal to null.
fn same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(left), Value::Object(right)) => left
            .keys()
            .chain(right.keys())
            .all(|key| same(&one[key], &other[key])),
        (Value::Array(_) | Value::Null, Value::Array(_) | Value::Null) => {
            let one = list(one);
            let other = list(other);
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same(one, other))
        }
        _ => one == other,
    }
}

/// Returns a condition that is true unless there is an error.
fn true_unless(name: &'static str, error: Option<ConditionError>) -> Condition {
    (
        name,
        error.is_none(),
        error.unwrap_or((name, "No problems found".to_owned())),
    )
}

/// Builds the status patch for one object.
struct Writer<'a, S: Default> {
    object: &'a Object<S, Value>,
    now: Timestamp,
}

impl<S: Default> Writer<'_, S> {
    fn before(&self) -> &Value {
        self.object.status.as_ref().unwrap_or(&Value::Null)
    }

    /// Returns a new `conditions` list: the conditions in `managed`, which this controller sets, followed by any
    /// existing conditions from other controllers. `holder` is the JSON object in the current status that contains the
    /// existing `conditions` list.
    fn conditions(&self, holder: Option<&Value>, managed: Vec<Condition>) -> Vec<Value> {
        let before = holder.map_or(&[][..], |holder| list(&holder["conditions"]));
        let written = managed.iter().map(|(name, is_true, (reason, message))| {
            let status = if *is_true { "True" } else { "False" };
            let existing = before
                .iter()
                .find(|condition| condition["type"] == *name && condition["status"] == status);
            let since = existing.map_or_else(
                || format!("{:.0}", self.now).into(),
                |condition| condition["lastTransitionTime"].clone(),
            );
            json!({
                "type": name, "status": status, "reason": reason, "message": message,
                "lastTransitionTime": since, "observedGeneration": self.object.metadata.generation,
            })
        });
        let others = before.iter().filter(|existing| {
            !managed
                .iter()
                .map(|condition| condition.0)
                .chain(TRANSIENT_CONDITIONS)
                .any(|name| existing["type"] == name)
        });
        written.chain(others.cloned()).collect()
    }

    /// Returns a planned write (intent) that patches the object's status with the fields in `status`. Returns `None` if
    /// all of those fields already have these values.
    fn write(&self, kind: &Kind, status: Value) -> Option<Intent> {
        if status
            .as_object()?
            .iter()
            .all(|(name, value)| same(value, &self.before()[name]))
        {
            return None;
        }
        let metadata = &self.object.metadata;
        let key = ObjectKey::of(metadata);
        let reason = format!("update the status of {} {key}", kind.kind());
        let action = Action::Patch {
            kind: kind.clone(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            subresource: Subresource::Status,
            patch: json!({"metadata": {"uid": metadata.uid, "resourceVersion": metadata.resource_version}, "status": status}),
        };
        Some(intent(reason, action))
    }
}

fn class_status(object: &GatewayClass, now: Timestamp) -> Option<Intent> {
    let writer = Writer { object, now };
    let error = object.spec.parameters_ref.as_ref().map(|_| {
        (
            "InvalidParameters",
            "This controller does not support parametersRef".to_owned(),
        )
    });
    let conditions = writer.conditions(Some(writer.before()), vec![true_unless("Accepted", error)]);
    let features = features::supported_features(object.name());
    let status = json!({"conditions": conditions, "supportedFeatures": features});
    writer.write(kinds::GATEWAY_CLASS, status)
}

fn waypoint_status(object: &Gateway, now: Timestamp) -> Option<Intent> {
    let writer = Writer { object, now };
    let message = "The proxy of each destination enforces the policies of this waypoint";
    let ready = ["Accepted", "Programmed"].map(|name| (name, true, (name, message.to_owned())));
    let conditions = writer.conditions(Some(writer.before()), ready.to_vec());
    writer.write(kinds::KUBERNETES_GATEWAY, json!({"conditions": conditions}))
}

fn gateway_status(view: &View, gateway: &ManagedGateway<'_>, now: Timestamp) -> Option<Intent> {
    let object = gateway.object;
    let writer = Writer { object, now };
    // The listeners that the Gateway's proxies actually receive, after resolving conflicts with the other Gateways and
    // Ingresses that the same proxies serve.
    let served = gateway.selector(view).map(|labels| {
        let all = servers(view, &Workload::router(&gateway.service.namespace, labels));
        all.into_values()
            .flatten()
            .filter_map(|server| server.listener)
            .collect::<Vec<_>>()
    });
    let mut listeners = Vec::new();
    let mut invalid = Vec::new();
    for (index, listener) in object.spec.listeners.iter().enumerate() {
        let is_served = served
            .as_ref()
            .map(|served| served.contains(&(gateway.key(), index)));
        let conditions = listener_conditions(view, gateway, listener, is_served);
        if conditions
            .iter()
            .any(|(name, is_true, _)| *name == "Accepted" && !is_true)
        {
            invalid.push(listener.name.as_str());
        }
        let before = list(&writer.before()["listeners"])
            .iter()
            .find(|status| status["name"] == listener.name);
        let supported = kinds_of(listener)
            .into_iter()
            .map(|kind| json!({"group": GROUP, "kind": kind}));
        listeners.push(json!({
            "name": listener.name, "supportedKinds": supported.collect::<Value>(),
            "attachedRoutes": attached(view, object, listener).len(), "conditions": writer.conditions(before, conditions),
        }));
    }

    let mut accepted = true_unless("Accepted", gateway.error.clone());
    if gateway.error.is_none() && !invalid.is_empty() {
        let message = format!(
            "These listeners are invalid and are not served: {}",
            invalid.join(", ")
        );
        accepted = (
            "Accepted",
            invalid.len() < listeners.len(),
            ("ListenersNotValid", message),
        );
    }

    let cluster_ips = gateway
        .backing_service(view)
        .map(|service| &service.addresses);
    let addresses = view
        .api
        .load_balancers
        .get(&gateway.service)
        .or(cluster_ips)
        .map_or(&[][..], Vec::as_slice);
    let error = match &accepted {
        (_, true, _) => programming_error(view, gateway, addresses),
        (_, false, (_, message)) => Some(("Invalid", message.clone())),
    };
    let addresses = addresses.iter().take(MAX_ADDRESSES).map(|value| {
        let address_type = value
            .parse::<std::net::IpAddr>()
            .map_or("Hostname", |_| "IPAddress");
        json!({"type": address_type, "value": value})
    });

    let conditions = writer.conditions(
        Some(writer.before()),
        vec![accepted, true_unless("Programmed", error)],
    );
    let status = json!({"addresses": addresses.collect::<Value>(), "conditions": conditions, "listeners": listeners});
    writer.write(kinds::KUBERNETES_GATEWAY, status)
}

fn programming_error(
    view: &View,
    gateway: &ManagedGateway<'_>,
    addresses: &[String],
) -> Option<ConditionError> {
    let service = &gateway.service;
    if gateway.is_dedicated
        && let Some(error) = deployment::readiness_error(view, gateway)
    {
        Some(error)
    } else if gateway.selector(view).is_none() {
        Some((
            "AddressNotUsable",
            format!("Service {service} does not exist or has no selector"),
        ))
    } else if let Some(missing) =
        deployment::requested_addresses(gateway.object).find(|address| !addresses.contains(address))
    {
        Some((
            "AddressNotUsable",
            format!(
                "Service {service} was not assigned the requested address {missing}; a Service can have only one \
                 address, which must belong to an IPAddressPool"
            ),
        ))
    } else {
        let message = format!(
            "Service {service} has no address; check the Service's events. Without an IPAddressPool, ports 80 and \
             443 on the nodes are used by the shared ingress gateway, which serves GatewayClass trireme"
        );
        addresses
            .is_empty()
            .then_some(("AddressNotAssigned", message))
    }
}

/// Returns the status conditions of one Gateway listener. `is_served` is true if the listener is part of the
/// configuration that the Gateway's proxies receive. It is `None` if the Gateway has no proxies.
fn listener_conditions(
    view: &View,
    gateway: &ManagedGateway<'_>,
    listener: &Listener,
    is_served: Option<bool>,
) -> Vec<Condition> {
    let certificate = gateway.certificate(view, listener).err();
    let is_displaced = is_served == Some(false) && certificate.is_none() && gateway.error.is_none();
    let rejection = gateway.listener_error(view, listener).or_else(|| {
        let message = format!(
            "Another Gateway or an Ingress already uses this port and hostname on {}",
            gateway.service
        );
        is_displaced.then_some((HOSTNAME_CONFLICT, message))
    });
    let allowed_kinds = &listener.allowed_routes.kinds;
    let unsupported = allowed_kinds.iter().find(|allowed| {
        !route_kinds(listener)
            .iter()
            .any(|kind| allowed.is(GROUP, kind))
    });
    let unsupported = unsupported.map(|kind| {
        (
            "InvalidRouteKinds",
            format!(
                "Route kind {} is not supported with protocol {}",
                kind.kind, listener.protocol
            ),
        )
    });

    let inactive = (is_served != Some(true)).then(|| {
        (
            "Invalid",
            "The listener is not active; see its other conditions for the cause".to_owned(),
        )
    });
    let conflict = rejection
        .clone()
        .filter(|(reason, _)| CONFLICT_REASONS.contains(reason));
    let mut all = vec![
        true_unless("Accepted", rejection),
        true_unless("ResolvedRefs", certificate.or(unsupported)),
        true_unless("Programmed", inactive),
    ];
    all.extend(conflict.map(|error| ("Conflicted", true, error)));
    all
}

/// Returns a message for each part of a route's rules that is unsupported or that proxies would reject.
fn dropped_rules(mesh: &Mesh, route: AnyRoute<'_>) -> Vec<String> {
    mesh.rejections(
        route.kind.kind(),
        &ObjectKey::of(&route.object.metadata),
        || {
            let generated =
                Context::isolated(mesh.view(), |context| api_rule::routes(route, context));
            let rejected = generated
                .iter()
                .filter_map(|(_, generated_route)| validate::check_route(generated_route).err());
            route
                .object
                .spec
                .rules
                .iter()
                .filter_map(api_rule::unsupported_filter)
                .chain(
                    route
                        .object
                        .spec
                        .rules
                        .iter()
                        .filter_map(api_rule::ignored_fields),
                )
                .chain(rejected.map(|error| error.to_string()))
                .collect()
        },
    )
}

/// Returns an error if all of a route's hostnames belong to other namespaces.
fn not_owned(
    view: &View,
    gateway: &ManagedGateway<'_>,
    route: AnyRoute<'_>,
) -> Option<ConditionError> {
    let workload = Workload::router(&gateway.service.namespace, gateway.selector(view)?);
    let owners = ownership::enforced(view, &workload);
    let hosts = &route.object.spec.hostnames;
    let is_denied = |host: &String| !owners.permits(view, route.object.namespace(), host, 0);
    (!hosts.is_empty() && hosts.iter().all(is_denied)).then(|| {
        let message =
            "The route's hostnames belong to other namespaces; the route's events name the owners";
        ("HostNotOwned", message.to_owned())
    })
}

fn route_status(mesh: &Mesh, route: AnyRoute<'_>, now: Timestamp) -> Option<Intent> {
    let view = mesh.view();
    let object = route.object;
    let writer = Writer { object, now };
    let before = list(&writer.before()["parents"]);
    let is_managed = |parent_status: &Value| parent_status["controllerName"] == CONTROLLER;
    let mut managed = object.spec.parent_refs.iter().filter_map(|parent| {
        let route = AnyRoute { in_mesh: parent.is_service(), ..route };
        let rejection = if route.in_mesh {
            crate::gateway::api::service_routes::resolve_parent(view, route.kind, object, parent).err()
        } else {
            let gateway = ManagedGateway::lookup(view, &route.gateway(parent)?)?;
            route.rejection(view, gateway.object, parent).or_else(|| not_owned(view, &gateway, route))
        };
        let dropped = Some(dropped_rules(mesh, route)).filter(|rules| !rules.is_empty() && rejection.is_none());
        let unresolved = route.backends().find_map(|backend| route.destination(view, backend).err());
        let mut conditions = vec![true_unless("Accepted", rejection), true_unless("ResolvedRefs", unresolved)];
        conditions.extend(dropped.map(|rules| ("PartiallyInvalid", true, ("UnsupportedValue", format!("Dropped Rule: {}", rules.join("; "))))));
        let group = &parent.group;
        let mut parent = json!(parent);
        // An omitted group would default to the Gateway API's.
        parent["group"] = json!(group);
        let existing = before.iter().find(|parent_status| is_managed(parent_status) && parent_status["parentRef"] == parent);
        Some(json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": writer.conditions(existing, conditions)}))
    });

    // Preserve the position of other controllers' entries in `status.parents`. If two controllers each moved their own
    // entries to the front, they would rewrite the status forever.
    let merged = before.iter().filter_map(|parent_status| {
        if is_managed(parent_status) {
            managed.next()
        } else {
            Some(parent_status.clone())
        }
    });
    let mut parents: Vec<Value> = merged.collect();
    parents.extend(managed);
    writer.write(route.kind, json!({"parents": parents}))
}
