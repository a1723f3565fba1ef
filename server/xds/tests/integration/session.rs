//! Tests for the xDS session without a network: both protocol variants, ACKs and NACKs, reconnection and ordering.

use proptest::prelude::*;
use trireme_proxy_xds::Kind;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DiscoveryRequest,
};
use trireme_proxy_xds::pb::google::rpc;
use trireme_server_xds::KindState;
use trireme_server_xds::session::{Protocol, Response, Session, SessionError};

use crate::client::{Client, World};

const BOTH: [Protocol; 2] = [Protocol::StateOfTheWorld, Protocol::Delta];

fn names(response: &Response) -> Vec<&str> {
    response.resources.iter().map(|one| &*one.name).collect()
}

/// Builds a simulated configuration source (`World`) that has these clusters, and one route configuration that points
/// to each of them.
fn world(clusters: &[&str]) -> World {
    let mut world = World::default();
    for (index, cluster) in clusters.iter().enumerate() {
        world.set_route(&format!("r{index}"), cluster);
        world.set_endpoints(cluster, 1);
    }
    world
}

#[test]
fn client_receives_exactly_what_it_needs() {
    for protocol in BOTH {
        let mut world = world(&["a", "b"]);
        world.set_endpoints("unsubscribed", 1);
        let mut client = Client::new(protocol);
        client.connect();
        client.drain(&mut world);
        assert_eq!(
            client.resources(Kind::Cluster),
            world.expected(Kind::Cluster)
        );
        assert_eq!(
            client.resources(Kind::Listener),
            world.expected(Kind::Listener)
        );
        assert_eq!(client.resources(Kind::Route), world.expected(Kind::Route));
        let endpoints = client.resources(Kind::Endpoint);
        assert_eq!(endpoints.keys().collect::<Vec<_>>(), ["a", "b"]);
        assert!(
            client.next(&mut world).is_none(),
            "{protocol:?}: nothing should be left to send"
        );
    }
}

#[test]
fn only_what_changed_is_sent() {
    let mut world = world(&["a", "b", "c"]);
    let mut client = Client::new(Protocol::Delta);
    client.connect();
    client.drain(&mut world);
    world.set_endpoints("b", 2);
    world.set_endpoints("unsubscribed", 2);
    let sent = client.drain(&mut world);
    assert_eq!(sent.len(), 1);
    assert_eq!((sent[0].kind, names(&sent[0])), (Kind::Endpoint, vec!["b"]));
    world.set_route("r1", "c");
    let sent = client.drain(&mut world);
    let kinds: Vec<(Kind, Vec<&str>)> = sent.iter().map(|one| (one.kind, names(one))).collect();
    // No route refers to cluster `b` any more. The server must send the updated route first, and only then remove the
    // cluster.
    assert_eq!(kinds, [(Kind::Route, vec!["r1"]), (Kind::Cluster, vec![])]);
    assert_eq!(sent[1].removed, ["b".into()]);
}

#[test]
fn sotw_sends_all_clusters_but_only_changed_endpoints() {
    let mut world = world(&["a", "b"]);
    let mut client = Client::new(Protocol::StateOfTheWorld);
    client.connect();
    client.drain(&mut world);
    world.set_cluster("a", 2);
    world.set_endpoints("b", 2);
    let sent = client.drain(&mut world);
    assert_eq!(
        (sent[0].kind, names(&sent[0])),
        (Kind::Cluster, vec!["a", "b"])
    );
    // The changed cluster's endpoints are resent too, because the client waits for them while it warms the cluster.
    assert_eq!(
        (sent[1].kind, names(&sent[1])),
        (Kind::Endpoint, vec!["a", "b"])
    );
    assert_eq!(sent.len(), 2);
}

#[test]
fn clusters_are_added_before_and_removed_after_routes() {
    for protocol in BOTH {
        let mut world = world(&["old"]);
        let mut client = Client::new(protocol);
        client.connect();
        client.drain(&mut world);
        world.set_route("r0", "new");
        world.set_endpoints("new", 1);
        let first = client.next(&mut world).expect("expected the new cluster");
        assert_eq!(first.kind, Kind::Cluster);
        assert!(first.removed.is_empty());
        assert!(
            client.next(&mut world).is_none(),
            "{protocol:?}: routes should wait until the cluster is ACKed"
        );
        client.receive(&first, None);
        let kinds: Vec<Kind> = client
            .drain(&mut world)
            .iter()
            .map(|one| one.kind)
            .collect();
        assert_eq!(kinds, [Kind::Endpoint, Kind::Route, Kind::Cluster]);
        assert_eq!(
            client.resources(Kind::Cluster),
            world.expected(Kind::Cluster)
        );
    }
}

#[test]
fn routes_wait_only_for_new_clusters() {
    let mut world = world(&["a"]);
    let mut client = Client::new(Protocol::Delta);
    client.connect();
    client.drain(&mut world);
    world.set_cluster("a", 1);
    world.touch_route("r0");
    let first = client
        .next(&mut world)
        .expect("expected a cluster response");
    assert_eq!((first.kind, names(&first)), (Kind::Cluster, vec!["a"]));
    while let Some(response) = client.next(&mut world) {
        assert_eq!(
            response.kind,
            Kind::Endpoint,
            "only endpoints may be sent until cluster a is ACKed"
        );
        client.receive(&response, None);
    }
    // While the first response is still unacknowledged, point the route to a new cluster.
    world.set_route("r0", "b");
    client.receive(&first, None);
    let second = client
        .next(&mut world)
        .expect("expected a cluster response");
    assert_eq!((second.kind, names(&second)), (Kind::Cluster, vec!["b"]));
    while let Some(response) = client.next(&mut world) {
        assert_eq!(
            response.kind,
            Kind::Endpoint,
            "only endpoints may be sent until cluster b is ACKed"
        );
        client.receive(&response, None);
    }
    client.receive(&second, None);
    let kinds: Vec<Kind> = client.drain(&mut world).iter().map(|it| it.kind).collect();
    assert_eq!(kinds, [Kind::Endpoint, Kind::Route, Kind::Cluster]);

    // A new cluster appears while a cluster response is in flight, so the new cluster cannot be sent yet.
    world.set_cluster("b", 1);
    let third = client
        .next(&mut world)
        .expect("expected a cluster response");
    client.receive(&third, None);
    world.set_cluster("b", 2);
    let fourth = client
        .next(&mut world)
        .expect("expected a cluster response");
    world.set_route("r0", "c");
    while let Some(response) = client.next(&mut world) {
        assert_eq!(
            response.kind,
            Kind::Endpoint,
            "only endpoints may be sent until cluster c is sent"
        );
        client.receive(&response, None);
    }
    client.receive(&fourth, None);
    client.drain(&mut world);

    // Constant changes to a cluster must not block route updates indefinitely.
    world.set_cluster("c", 1);
    let fifth = client
        .next(&mut world)
        .expect("expected a cluster response");
    while let Some(response) = client.next(&mut world) {
        client.receive(&response, None);
    }
    world.touch_route("r0");
    world.set_cluster("c", 2);
    client.receive(&fifth, None);
    let sixth = client
        .next(&mut world)
        .expect("expected a cluster response");
    assert_eq!(sixth.kind, Kind::Cluster);
    let mut kinds = Vec::new();
    while let Some(response) = client.next(&mut world) {
        kinds.push(response.kind);
        client.receive(&response, None);
    }
    assert!(kinds.contains(&Kind::Route), "{kinds:?}");
}

#[test]
fn slow_client_has_one_response_in_flight_per_type() {
    for protocol in BOTH {
        let mut world = world(&["a"]);
        let mut client = Client::new(protocol);
        client.connect();
        client.drain(&mut world);
        let mut sent = Vec::new();
        for version in 2..1000 {
            world.set_cluster("a", version);
            world.set_endpoints("a", version);
            sent.extend(client.next(&mut world));
        }
        // While the client does not ACK, the server sends only one cluster response and one endpoint response, however
        // many changes there are.
        assert_eq!(sent.len(), 2, "{protocol:?}");
        for response in sent {
            client.receive(&response, None);
        }
        let rest = client.drain(&mut world);
        assert_eq!(
            rest.len(),
            2,
            "{protocol:?}: intermediate changes should be coalesced"
        );
        assert_eq!(
            client.resources(Kind::Endpoint),
            world.expected(Kind::Endpoint)
        );
    }
}

#[test]
fn nack_is_recorded_and_not_resent() {
    for protocol in BOTH {
        let mut world = world(&["a"]);
        let mut client = Client::new(protocol);
        client.connect();
        client.drain(&mut world);
        let before = client.status(Kind::Route).version;
        world.set_route_text("r0", "a", "bad");

        let response = client.next(&mut world).expect("expected a route response");
        client.receive(&response, Some("virtual_hosts[0]: no"));
        assert!(client.next(&mut world).is_none(), "{protocol:?}");
        let status = client.status(Kind::Route);
        assert_eq!(status.state, KindState::Nacked);
        assert_eq!(status.error, "virtual_hosts[0]: no");
        assert_eq!(
            status.version, before,
            "the active version should be the last one ACKed"
        );

        // The client rejects the new route, so its old route stays in use. The cluster that the old route points to
        // must not be removed.
        world.set_route_text("r0", "b", "bad too");
        world.set_endpoints("b", 1);
        for response in client.exchange(&mut world, |kind| (kind == Kind::Route).then_some("no")) {
            assert!(response.removed.is_empty(), "{response:?}");
        }

        assert!(client.resources(Kind::Cluster).contains_key("a"));
        world.set_route("r0", "b");
        client.drain(&mut world);
        assert_eq!(client.status(Kind::Route).state, KindState::Synced);
        assert_eq!(client.status(Kind::Route).error, "");
        assert_eq!(
            client.resources(Kind::Cluster),
            world.expected(Kind::Cluster)
        );
    }
}

#[test]
fn nack_persists_while_other_routes_are_acked() {
    for protocol in BOTH {
        let mut world = world(&["a", "b"]);
        let mut client = Client::new(protocol);
        client.connect();
        client.drain(&mut world);
        world.set_route_text("r0", "b", "bad");
        client.exchange(&mut world, |kind| (kind == Kind::Route).then_some("no"));
        // Change another route, `r1`. The client rejected the update of route `r0`, so it still has the old `r0`, which
        // points to cluster `a`. The NACK and that cluster must remain.
        world.set_route_text("r1", "b", "another text");
        client.drain(&mut world);
        assert_eq!(client.status(Kind::Route).state, KindState::Nacked);
        assert_eq!(client.status(Kind::Route).error, "no");
        assert!(
            client.resources(Kind::Cluster).contains_key("a"),
            "{protocol:?}"
        );
        // Removing the route also removes its cluster and clears the NACK.
        world.remove_route("r0");
        client.drain(&mut world);
        assert_eq!(
            client.resources(Kind::Cluster),
            world.expected(Kind::Cluster)
        );
        assert_eq!(client.status(Kind::Route).state, KindState::Synced);
    }
}

#[test]
fn reconnect_sends_only_differences() {
    let mut world = world(&["a", "b"]);
    let mut client = Client::new(Protocol::Delta);
    client.connect();
    client.drain(&mut world);
    client.reconnect();
    let again = client.drain(&mut world);
    let resources: usize = again.iter().map(|one| one.resources.len()).sum();
    assert_eq!(resources, 0, "{again:?}");
    // While the client is disconnected, the endpoints of `b` change and `a` is removed.
    world.set_endpoints("b", 2);
    world.set_route("r0", "b");
    client.reconnect();
    let again = client.drain(&mut world);
    let sent: Vec<&str> = again.iter().flat_map(names).collect();
    assert_eq!(sent, ["b", "r0"]);
    for kind in [Kind::Cluster, Kind::Listener, Kind::Route, Kind::Endpoint] {
        assert_eq!(
            client.resources(kind),
            world.needed(kind, &client),
            "{kind}"
        );
    }
}

#[test]
fn missing_resource_is_reported_once() {
    let mut world = world(&["a"]);
    let mut session = Session::new(Protocol::Delta);
    let request = |subscribe: &[&str], unsubscribe: &[&str], nonce: &str| DeltaDiscoveryRequest {
        type_url: Kind::Endpoint.type_url().into(),
        resource_names_subscribe: subscribe.iter().map(|name| (*name).into()).collect(),
        resource_names_unsubscribe: unsubscribe.iter().map(|name| (*name).into()).collect(),
        response_nonce: nonce.into(),
        ..DeltaDiscoveryRequest::default()
    };
    session
        .on_delta(&request(&["a", "absent"], &[], ""))
        .expect("the request should be valid");

    let sent = world
        .next(&mut session)
        .expect("expected a response for both names");
    assert_eq!(names(&sent), ["a"]);
    assert_eq!(sent.removed, ["absent".into()]);
    session
        .on_delta(&request(&[], &[], &sent.nonce.to_string()))
        .expect("the request should be valid");
    assert!(world.next(&mut session).is_none());

    // If the client subscribes to a name again, the resource must be resent.
    session
        .on_delta(&request(&["a"], &[], ""))
        .expect("the request should be valid");
    let sent = world
        .next(&mut session)
        .expect("expected the resource to be resent");
    assert_eq!(names(&sent), ["a"]);
    session
        .on_delta(&request(&[], &["a"], &sent.nonce.to_string()))
        .expect("the request should be valid");
    world.set_endpoints("a", 9);
    assert!(
        world.next(&mut session).is_none(),
        "nothing should be sent after unsubscribing"
    );
    world.set_endpoints("absent", 1);

    let sent = world
        .next(&mut session)
        .expect("expected the newly created resource");
    assert_eq!(names(&sent), ["absent"]);
}

#[test]
fn supports_explicit_and_legacy_wildcards() {
    let mut world = world(&["a", "b"]);
    let request = |names: &[&str], nonce: u64| DiscoveryRequest {
        type_url: Kind::Cluster.type_url().into(),
        resource_names: names.iter().map(|name| (*name).into()).collect(),
        response_nonce: if nonce == 0 {
            String::new()
        } else {
            nonce.to_string()
        },
        ..DiscoveryRequest::default()
    };

    // In xDS, an initial cluster request with an empty list of names subscribes to all clusters (the legacy wildcard).
    let mut session = Session::new(Protocol::StateOfTheWorld);
    session
        .on_request(&request(&[], 0))
        .expect("the request should be valid");

    let sent = world
        .next(&mut session)
        .expect("expected a response with all clusters");
    assert_eq!(names(&sent), ["a", "b"]);

    // Once the client has subscribed to a cluster by name, an empty list of names no longer means all clusters. It then
    // subscribes to nothing.
    session
        .on_request(&request(&["b"], sent.nonce))
        .expect("the request should be valid");

    let sent = world
        .next(&mut session)
        .expect("expected a response with cluster b");
    assert_eq!(names(&sent), ["b"]);
    session
        .on_request(&request(&[], sent.nonce))
        .expect("the request should be valid");
    assert!(world.next(&mut session).is_none());
    world.set_cluster("b", 7);
    assert!(world.next(&mut session).is_none());

    // An explicit `*` subscription also works when it is combined with the name of a resource that does not exist.
    session
        .on_request(&request(&["*", "absent"], sent.nonce))
        .expect("the request should be valid");
    let sent = world
        .next(&mut session)
        .expect("expected a response with all clusters");
    assert_eq!(names(&sent), ["a", "b"]);
}

#[test]
fn stale_nonces_are_ignored() {
    let mut world = world(&["a"]);
    let mut session = Session::new(Protocol::StateOfTheWorld);
    let request = |names: &[&str], nonce: &str| DiscoveryRequest {
        type_url: Kind::Endpoint.type_url().into(),
        resource_names: names.iter().map(|name| (*name).into()).collect(),
        response_nonce: nonce.into(),
        ..DiscoveryRequest::default()
    };
    session
        .on_request(&request(&["a"], ""))
        .expect("the request should be valid");

    let first = world.next(&mut session).expect("expected a response for a");
    session
        .on_request(&request(&["a"], &first.nonce.to_string()))
        .expect("the request should be valid");
    world.set_endpoints("a", 2);

    let second = world.next(&mut session).expect("expected an update for a");
    // A request with a stale nonce must neither ACK the second response nor change the subscription.
    session
        .on_request(&request(&[], &first.nonce.to_string()))
        .expect("the request should be valid");
    assert!(world.next(&mut session).is_none());
    session
        .on_request(&request(&["a"], &second.nonce.to_string()))
        .expect("the request should be valid");
    world.set_endpoints("a", 3);
    assert!(world.next(&mut session).is_some());
    let error = session.on_request(&request(&["a"], "not a number"));
    assert_eq!(error, Err(SessionError::Nonce("not a number".into())));
}

#[test]
fn subscription_size_is_limited() {
    let mut session = Session::new(Protocol::Delta);
    let request = DeltaDiscoveryRequest {
        type_url: Kind::Endpoint.type_url().into(),
        resource_names_subscribe: (0..70_000).map(|index| index.to_string()).collect(),
        ..DeltaDiscoveryRequest::default()
    };
    assert!(matches!(
        session.on_delta(&request),
        Err(SessionError::TooManyNames { count: 70_000, .. })
    ));
}

#[test]
fn long_nack_is_truncated_at_char_boundary() {
    let mut world = world(&["a"]);
    let mut session = Session::new(Protocol::Delta);
    let mut request = DeltaDiscoveryRequest {
        type_url: Kind::Cluster.type_url().into(),
        ..DeltaDiscoveryRequest::default()
    };
    session
        .on_delta(&request)
        .expect("the request should be valid");
    let sent = world
        .next(&mut session)
        .expect("expected a response with all clusters");
    request.response_nonce = sent.nonce.to_string();
    request.error_detail = Some(rpc::Status {
        code: 13,
        message: "ü".repeat(5000),
        ..rpc::Status::default()
    });
    session
        .on_delta(&request)
        .expect("the request should be valid");
    let status = session.status();
    assert!(status[0].error.len() <= 2048 && status[0].error.starts_with('ü'));
}

#[test]
fn unsupported_types_are_ignored() {
    let mut world = world(&["a"]);
    let mut session = Session::new(Protocol::StateOfTheWorld);
    let request = DiscoveryRequest {
        type_url: "type.googleapis.com/envoy.service.runtime.v3.Runtime".into(),
        ..DiscoveryRequest::default()
    };
    session
        .on_request(&request)
        .expect("unsupported types should be ignored");
    assert!(world.next(&mut session).is_none());
}

/// One step in a randomly generated test sequence: either a configuration change or an action of the xDS client.
#[derive(Clone, Debug)]
enum Event {
    Route {
        route: u8,
        cluster: u8,
    },
    RemoveRoute(u8),
    Cluster {
        cluster: u8,
        version: u8,
    },
    Endpoints {
        cluster: u8,
        version: u8,
    },
    /// The server sends up to this many responses, and the client ACKs each of them.
    Exchange(u8),
    /// NACKs the next response if it contains routes.
    Nack,
    Reconnect,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..4_u8, 0..5_u8).prop_map(|(route, cluster)| Event::Route { route, cluster }),
        1 => (0..4_u8).prop_map(Event::RemoveRoute),
        2 => (0..5_u8, 0..4_u8).prop_map(|(cluster, version)| Event::Cluster { cluster, version }),
        3 => (0..5_u8, 0..4_u8).prop_map(|(cluster, version)| Event::Endpoints { cluster, version }),
        4 => (0..4_u8).prop_map(Event::Exchange),
        1 => Just(Event::Nack),
        1 => Just(Event::Reconnect),
    ]
}

fn run_events(protocol: Protocol, events: &[Event]) -> (Client, World) {
    let mut world = World::default();
    let mut client = Client::new(protocol);
    client.connect();
    for event in events {
        match event {
            Event::Route { route, cluster } => {
                world.set_route(&format!("r{route}"), &format!("c{cluster}"));
            }
            Event::RemoveRoute(route) => world.remove_route(&format!("r{route}")),
            Event::Cluster { cluster, version } => {
                world.set_cluster(&format!("c{cluster}"), u32::from(*version));
            }
            Event::Endpoints { cluster, version } => {
                world.set_endpoints(&format!("c{cluster}"), u32::from(*version));
            }
            Event::Exchange(count) => {
                for _ in 0..*count {
                    if let Some(response) = client.next(&mut world) {
                        client.receive(&response, None);
                    }
                }
            }
            Event::Nack => {
                if let Some(response) = client.next(&mut world) {
                    client.receive(&response, (response.kind == Kind::Route).then_some("no"));
                }
            }
            Event::Reconnect => client.reconnect(),
        }
    }

    // The server does not resend a version that the client has NACKed, so change every route to give it a new version.
    for route in 0..4 {
        world.touch_route(&format!("r{route}"));
    }
    client.drain(&mut world);
    (client, world)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// Checks that after any sequence of missed updates, NACKs and reconnects, the client ends up with the same
    /// resources as a new client, in both xDS protocol variants. The simulated client also asserts after every response
    /// that no route points to a cluster that it lacks.
    #[test]
    fn every_history_converges(events in prop::collection::vec(event(), 0..40)) {
        let (delta, world) = run_events(Protocol::Delta, &events);
        let (whole, _) = run_events(Protocol::StateOfTheWorld, &events);
        for kind in [Kind::Cluster, Kind::Listener, Kind::Route, Kind::Endpoint] {
            prop_assert_eq!(delta.resources(kind), world.needed(kind, &delta), "delta, {}", kind);
            prop_assert_eq!(whole.resources(kind), world.needed(kind, &whole), "state of the world, {}", kind);
        }
    }
}
