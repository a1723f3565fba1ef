//! Tests for the kernel-backed `Net` implementation.

use std::net::SocketAddr;

use trireme_proxy::net::{ConnectOptions, ListenOptions, Net as _, System};

use super::support::run;

#[test]
fn original_dst_listener_is_dual_stack() {
    run(async {
        let options = ListenOptions {
            original_destination: true,
            transparent: false,
        };
        let listener = System
            .listen(SocketAddr::from(([0, 0, 0, 0], 0)), options)
            .await
            .expect("listen");
        let port = listener.local().expect("address").port();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let (accepted, connected) = tokio::join!(
            listener.accept(),
            System.connect(address, ConnectOptions::default())
        );
        connected.expect("connected");
        let accepted = accepted.expect("accepted");
        // The address is reported as IPv4 rather than `::ffff:127.0.0.1`. Without redirection, the original destination
        // is the local address.
        assert_eq!(
            (accepted.local, accepted.original),
            (address, Some(address))
        );
        assert!(accepted.peer.is_ipv4());
    });
}

#[test]
fn resolves_names() {
    run(async {
        let resolved = System.resolve("localhost").await.expect("resolved");
        assert!(
            resolved
                .addresses
                .iter()
                .all(|address| address.is_loopback()),
            "{resolved:?}"
        );
        assert!(System.resolve("no-such-name.invalid").await.is_err());
    });
}
