//! Parity tests for Envoy clusters that discover their hosts through DNS. The test runs its own DNS server.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail};
use serde_json::json;
use tokio::net::UdpSocket;

use super::connections::wait_until;
use crate::case::Case;
use crate::client::{self, Request};
use crate::config::{cluster_with_localities, one_route};
use crate::loopback::{self, CaseScope};

/// Size of the DNS header that precedes the question (RFC 1035 §4.1.1).
const HEADER_BYTES: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
const NXDOMAIN: u8 = 3;

pub fn cases() -> Vec<Case> {
    vec![deleted()]
}

/// Resolves every name to `address` until `deleted` is set, and then returns NXDOMAIN.
async fn serve(socket: &UdpSocket, address: IpAddr, deleted: &AtomicBool) -> Result<()> {
    let IpAddr::V4(address) = address else {
        bail!("{address} is not an IPv4 address");
    };
    let mut query = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut query).await?;
        let name = query[..length].iter().skip(HEADER_BYTES);
        // Compute the offset of the query type. In a DNS question, the type and class follow the zero-terminated name.
        let kind = HEADER_BYTES + name.take_while(|byte| **byte != 0).count() + 1;
        let is_deleted = deleted.load(Ordering::Relaxed);
        let found = !is_deleted && query[kind..].starts_with(&TYPE_A);
        let code = if is_deleted { NXDOMAIN } else { 0 };
        let mut response = query[..kind + 4].to_vec();
        let header = [0x85, 0x80 | code, 0, 1, 0, found.into(), 0, 0, 0, 0];
        response[2..HEADER_BYTES].copy_from_slice(&header);
        if found {
            // Answer record: a pointer to the question's name, type A, class IN, a TTL of 1 s and a length of 4.
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
            response.extend(address.octets());
        }
        socket.send_to(&response, client).await?;
    }
}

fn deleted() -> Case {
    let configuration = |scope: &CaseScope| {
        let dns_address =
            json!({ "address": "api.oracle.test", "port_value": scope.hosts[0].port() });
        let hosts = json!([{ "lb_endpoints": [{ "endpoint": { "address": { "socket_address": dns_address } } }] }]);
        let dns_settings = json!({ "type": "STRICT_DNS", "dns_lookup_family": "V4_ONLY", "dns_refresh_rate": "1s" });
        one_route(
            scope,
            json!({}),
            cluster_with_localities(scope, "a", hosts, dns_settings),
        )
    };
    Case::new(
        "names",
        "deleted name",
        1,
        configuration,
        |fixture| async move {
            let socket = UdpSocket::bind(loopback::name_server(fixture.scope.side)).await?;
            let deleted = AtomicBool::new(false);
            let listener = fixture.scope.listener;
            let wait_for_status = |status: u16| {
                wait_until("the proxy applies the DNS change", move || async move {
                    let response = client::send(listener, &Request::get("/")).await?;
                    Ok((response.status == status).then_some(response.body))
                })
            };
            let scenario = async {
                wait_for_status(200).await?;
                deleted.store(true, Ordering::Relaxed);
                wait_for_status(503).await
            };
            tokio::select! {
                ended = serve(&socket, fixture.scope.hosts[0].ip(), &deleted) => bail!("the DNS server stopped: {ended:?}"),
                body = scenario => Ok(json!({ "body": body? }).into()),
            }
        },
    )
}
