//! What is to be written for the Gateway API: the statuses of our classes, their Gateways and routes, and the Gateways' proxies.

use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_controllers::{Action, EventKind, EventRecord, Intent, Regarding, Subresource};
use trireme_model::istio::Object;
use trireme_model::istio::gateway_api::{CONTROLLER, GROUP, GatewayClass, Listener};
use trireme_model::kinds::{self, Kind};

use super::attachment::{AnyRoute, attached, kinds_of};
use super::{Fault, Served, deployment, features, route_kinds, rule};
use crate::gateway::servers;
use crate::mesh::Mesh;
use crate::ownership;
use crate::route::Context;
use crate::view::View;
use crate::workload::Workload;
use crate::{ObjectKey, vet};

/// The field manager of what is written.
const MANAGER: &str = "gateway-controller";
/// The API's limit for a Gateway's status.
const ADDRESSES_MAX: usize = 16;
/// Conditions that are there only while they are true.
const PASSING: [&str; 2] = ["Conflicted", "PartiallyInvalid"];

/// Type, whether it is so, and why.
type Condition = (&'static str, bool, Fault);

/// Nothing at a fixpoint.
pub fn intents(mesh: &Mesh, now: Timestamp) -> Vec<Intent> {
    let view = mesh.view();
    let ours = view
        .api
        .classes
        .values()
        .filter(|it| it.spec.controller_name == CONTROLLER);
    let mut intents: Vec<Intent> = ours.filter_map(|it| of_class(it, now)).collect();
    for gateway in Served::all(view) {
        intents.extend(of_gateway(view, &gateway, now));
        let (key, metadata) = (gateway.key(), &gateway.object.metadata);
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
            message: "Its proxies cannot be made".to_owned(),
        };
        intents.extend(
            deployment::actions(view, &gateway)
                .into_iter()
                .map(|action| Intent {
                    failure_event: Some(failure.clone()),
                    ..intent(format!("Gateway {key} has proxies of its own"), action)
                }),
        );
    }
    intents.extend(
        deployment::leftovers(view)
            .map(|it| intent("its Gateway is served otherwise".to_owned(), it)),
    );
    intents.extend(AnyRoute::all(view).filter_map(|it| of_route(mesh, it, now)));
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

/// Equal, but that an empty list is as none.
fn same(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Object(left), Value::Object(right)) => left
            .keys()
            .chain(right.keys())
            .all(|it| same(&one[it], &other[it])),
        (Value::Array(_) | Value::Null, Value::Array(_) | Value::Null) => {
            let (one, other) = (list(one), list(other));
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same(one, other))
        }
        _ => one == other,
    }
}

/// True, unless there is a fault.
fn unless(name: &'static str, fault: Option<Fault>) -> Condition {
    (
        name,
        fault.is_none(),
        fault.unwrap_or((name, "Nothing is wrong".to_owned())),
    )
}

/// Writes the status of one object.
struct Writer<'a, S: Default> {
    object: &'a Object<S, Value>,
    now: Timestamp,
}

impl<S: Default> Writer<'_, S> {
    fn before(&self) -> &Value {
        self.object.status.as_ref().unwrap_or(&Value::Null)
    }

    /// Ours, and those of others that `holder` has.
    fn conditions(&self, holder: Option<&Value>, ours: Vec<Condition>) -> Vec<Value> {
        let before = holder.map_or(&[][..], |it| list(&it["conditions"]));
        let written = ours.iter().map(|(name, is_so, (reason, message))| {
            let status = if *is_so { "True" } else { "False" };
            let known = before
                .iter()
                .find(|it| it["type"] == *name && it["status"] == status);
            let since = known.map_or_else(
                || format!("{:.0}", self.now).into(),
                |it| it["lastTransitionTime"].clone(),
            );
            json!({
                "type": name, "status": status, "reason": reason, "message": message,
                "lastTransitionTime": since, "observedGeneration": self.object.metadata.generation,
            })
        });
        let others = before.iter().filter(|known| {
            !ours
                .iter()
                .map(|it| it.0)
                .chain(PASSING)
                .any(|it| known["type"] == it)
        });
        written.chain(others.cloned()).collect()
    }

    /// A patch with these fields, if any says something new.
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
        let reason = format!("say what has become of {} {key}", kind.kind());
        let action = Action::Patch {
            kind: kind.clone(),
            namespace: key.namespace,
            name: key.name,
            subresource: Subresource::Status,
            patch: json!({"metadata": {"uid": metadata.uid, "resourceVersion": metadata.resource_version}, "status": status}),
        };
        Some(intent(reason, action))
    }
}

fn of_class(object: &GatewayClass, now: Timestamp) -> Option<Intent> {
    let writer = Writer { object, now };
    let fault = object.spec.parameters_ref.as_ref().map(|_| {
        (
            "InvalidParameters",
            "This controller has no parameters".to_owned(),
        )
    });
    let conditions = writer.conditions(Some(writer.before()), vec![unless("Accepted", fault)]);
    let features = features::of_class(object.name());
    let status = json!({"conditions": conditions, "supportedFeatures": features});
    writer.write(kinds::GATEWAY_CLASS, status)
}

fn of_gateway(view: &View, gateway: &Served<'_>, now: Timestamp) -> Option<Intent> {
    let object = gateway.object;
    let writer = Writer { object, now };
    // What its proxies really get, beside all else that they serve.
    let open = gateway.selector(view).map(|labels| {
        let all = servers(view, &Workload::router(&gateway.service.namespace, labels));
        all.into_values()
            .flatten()
            .filter_map(|it| it.listener)
            .collect::<Vec<_>>()
    });
    let (mut listeners, mut invalid) = (Vec::new(), Vec::new());
    for (index, listener) in object.spec.listeners.iter().enumerate() {
        let is_open = open.as_ref().map(|it| it.contains(&(gateway.key(), index)));
        let conditions = of_listener(view, gateway, listener, is_open);
        if conditions
            .iter()
            .any(|(name, is_so, _)| *name == "Accepted" && !is_so)
        {
            invalid.push(listener.name.as_str());
        }
        let before = list(&writer.before()["listeners"])
            .iter()
            .find(|it| it["name"] == listener.name);
        let taken = kinds_of(listener)
            .into_iter()
            .map(|kind| json!({"group": GROUP, "kind": kind}));
        listeners.push(json!({
            "name": listener.name, "supportedKinds": taken.collect::<Value>(),
            "attachedRoutes": attached(view, object, listener).len(), "conditions": writer.conditions(before, conditions),
        }));
    }
    let mut accepted = unless("Accepted", gateway.fault.clone());
    if gateway.fault.is_none() && !invalid.is_empty() {
        let why = format!("These listeners are not served: {}", invalid.join(", "));
        accepted = (
            "Accepted",
            invalid.len() < listeners.len(),
            ("ListenersNotValid", why),
        );
    }
    let within = gateway.entrance(view).map(|it| &it.addresses);
    let addresses = view
        .api
        .balancers
        .get(&gateway.service)
        .or(within)
        .map_or(&[][..], Vec::as_slice);
    let fault = match &accepted {
        (_, true, _) => unreachable(view, gateway, addresses),
        (_, false, (_, why)) => Some(("Invalid", why.clone())),
    };
    let addresses = addresses.iter().take(ADDRESSES_MAX).map(|value| {
        let sort = value
            .parse::<std::net::IpAddr>()
            .map_or("Hostname", |_| "IPAddress");
        json!({"type": sort, "value": value})
    });
    let conditions = writer.conditions(
        Some(writer.before()),
        vec![accepted, unless("Programmed", fault)],
    );
    let status = json!({"addresses": addresses.collect::<Value>(), "conditions": conditions, "listeners": listeners});
    writer.write(kinds::KUBERNETES_GATEWAY, status)
}

fn unreachable(view: &View, gateway: &Served<'_>, addresses: &[String]) -> Option<Fault> {
    let service = &gateway.service;
    if gateway.is_own
        && let Some(fault) = deployment::fault(view, gateway)
    {
        Some(fault)
    } else if gateway.selector(view).is_none() {
        Some((
            "AddressNotUsable",
            format!("There is no Service {service} with a selector"),
        ))
    } else if let Some(lacking) =
        deployment::asked(gateway.object).find(|it| !addresses.contains(it))
    {
        Some((
            "AddressNotUsable",
            format!(
                "Service {service} has not got {lacking}: it gets one address, of an IPAddressPool"
            ),
        ))
    } else {
        let why = format!(
            "Service {service} has no address; its events say why. Without an IPAddressPool, ports 80 and 443 are \
             the ingress gateway's, which serves the class trireme"
        );
        addresses.is_empty().then_some(("AddressNotAssigned", why))
    }
}

/// `is_open`: whether its proxies get it, where it has any.
fn of_listener(
    view: &View,
    gateway: &Served<'_>,
    listener: &Listener,
    is_open: Option<bool>,
) -> Vec<Condition> {
    let certificate = gateway.certificate(view, listener).err();
    let is_displaced = is_open == Some(false) && certificate.is_none() && gateway.fault.is_none();
    let rejection = gateway.unacceptable(view, listener).or_else(|| {
        let why = format!(
            "Another Gateway, or an Ingress, has this port and hostname at {}",
            gateway.service
        );
        is_displaced.then_some(("HostnameConflict", why))
    });
    let named = &listener.allowed_routes.kinds;
    let unfit = named
        .iter()
        .find(|it| !route_kinds(listener).iter().any(|kind| it.is(GROUP, kind)));
    let unfit = unfit.map(|it| {
        (
            "InvalidRouteKinds",
            format!("{} is not served with {}", it.kind, listener.protocol),
        )
    });
    let closed = (is_open != Some(true)).then(|| {
        (
            "Invalid",
            "It is closed; the other conditions say why".to_owned(),
        )
    });
    let conflict = rejection
        .clone()
        .filter(|(reason, _)| reason.ends_with("Conflict"));
    let mut all = vec![
        unless("Accepted", rejection),
        unless("ResolvedRefs", certificate.or(unfit)),
        unless("Programmed", closed),
    ];
    all.extend(conflict.map(|it| ("Conflicted", true, it)));
    all
}

/// What of a route's rules is not served, or would be refused by proxies.
fn dropped(mesh: &Mesh, route: AnyRoute<'_>) -> Vec<String> {
    mesh.refusals(
        route.kind.kind(),
        &ObjectKey::of(&route.object.metadata),
        || {
            let made = Context::of_nobody(mesh.view(), |context| rule::routes(route, context));
            let refused = made.iter().filter_map(|(_, it)| vet::of_route(it).err());
            route
                .object
                .spec
                .rules
                .iter()
                .filter_map(rule::unserved)
                .chain(refused)
                .collect()
        },
    )
}

/// Returns a fault if every hostname of a route belongs to another namespace.
fn not_owned(view: &View, gateway: &Served<'_>, route: AnyRoute<'_>) -> Option<Fault> {
    let workload = Workload::router(&gateway.service.namespace, gateway.selector(view)?);
    let owners = ownership::enforced(view, &workload);
    let hosts = &route.object.spec.hostnames;
    let is_denied = |host: &String| !owners.permits(view, route.object.namespace(), host, 0);
    (!hosts.is_empty() && hosts.iter().all(is_denied)).then(|| {
        let why = "Its hostnames belong to other namespaces; its events name them";
        ("HostNotOwned", why.to_owned())
    })
}

fn of_route(mesh: &Mesh, route: AnyRoute<'_>, now: Timestamp) -> Option<Intent> {
    let (view, object) = (mesh.view(), route.object);
    let writer = Writer { object, now };
    let before = list(&writer.before()["parents"]);
    let is_ours = |it: &Value| it["controllerName"] == CONTROLLER;
    let mut ours = object.spec.parent_refs.iter().filter_map(|parent| {
        let gateway = Served::named(view, &route.gateway(parent)?)?;
        let rejection = route.rejection(view, gateway.object, parent).or_else(|| not_owned(view, &gateway, route));
        let dropped = Some(dropped(mesh, route)).filter(|it| !it.is_empty() && rejection.is_none());
        let unresolved = route.backends().find_map(|it| route.destination(view, it).err());
        let mut conditions = vec![unless("Accepted", rejection), unless("ResolvedRefs", unresolved)];
        conditions.extend(dropped.map(|it| ("PartiallyInvalid", true, ("UnsupportedValue", format!("Dropped Rule: {}", it.join("; "))))));
        let parent = json!(parent);
        let known = before.iter().find(|it| is_ours(it) && it["parentRef"] == parent);
        Some(json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": writer.conditions(known, conditions)}))
    });
    // Those of other controllers keep their places: two who each put their own first would never rest.
    let kept = before.iter().filter_map(|it| {
        if is_ours(it) {
            ours.next()
        } else {
            Some(it.clone())
        }
    });
    let mut parents: Vec<Value> = kept.collect();
    parents.extend(ours);
    writer.write(route.kind, json!({"parents": parents}))
}
