//! Hosts that are names, as a name server of the case's own tells them.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail};
use serde_json::json;
use tokio::net::UdpSocket;

use super::connections::until;
use crate::case::Case;
use crate::client::{self, Request};
use crate::place::{self, Place};
use crate::shape::{assigned, one_route};

/// Of a message before its question (RFC 1035, 4.1.1).
const HEADER_BYTES: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
const NO_SUCH_NAME: u8 = 3;

pub fn cases() -> Vec<Case> {
    vec![deleted()]
}

/// Gives every name one address, until they are all deleted.
async fn serve(socket: &UdpSocket, address: IpAddr, deleted: &AtomicBool) -> Result<()> {
    let IpAddr::V4(address) = address else {
        bail!("{address} is no address of IPv4");
    };
    let mut query = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut query).await?;
        let name = query[..length].iter().skip(HEADER_BYTES);
        // Behind the name's end: type and class.
        let kind = HEADER_BYTES + name.take_while(|byte| **byte != 0).count() + 1;
        let gone = deleted.load(Ordering::Relaxed);
        let found = !gone && query[kind..].starts_with(&TYPE_A);
        let code = if gone { NO_SUCH_NAME } else { 0 };
        let mut answer = query[..kind + 4].to_vec();
        let header = [0x85, 0x80 | code, 0, 1, 0, found.into(), 0, 0, 0, 0];
        answer[2..HEADER_BYTES].copy_from_slice(&header);
        if found {
            // The question's name, type and class; for a second; four bytes.
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4]);
            answer.extend(address.octets());
        }
        socket.send_to(&answer, client).await?;
    }
}

fn deleted() -> Case {
    let configuration = |place: &Place| {
        let name = json!({ "address": "api.oracle.test", "port_value": place.hosts[0].port() });
        let hosts = json!([{ "lb_endpoints": [{ "endpoint": { "address": { "socket_address": name } } }] }]);
        let named = json!({ "type": "STRICT_DNS", "dns_lookup_family": "V4_ONLY", "dns_refresh_rate": "1s" });
        one_route(place, json!({}), assigned(place, "a", hosts, named))
    };
    Case::new(
        "names",
        "a name that is deleted",
        1,
        configuration,
        |stand| async move {
            let socket = UdpSocket::bind(place::name_server(stand.place.side)).await?;
            let (deleted, listener) = (AtomicBool::new(false), stand.place.listener);
            let answered = |status: u16| {
                until("the proxy follows the name", move || async move {
                    let answer = client::send(listener, &Request::get("/")).await?;
                    Ok((answer.status == status).then_some(answer.body))
                })
            };
            let following = async {
                answered(200).await?;
                deleted.store(true, Ordering::Relaxed);
                answered(503).await
            };
            tokio::select! {
                ended = serve(&socket, stand.place.hosts[0].ip(), &deleted) => bail!("the name server: {ended:?}"),
                words = following => Ok(json!({ "words": words? }).into()),
            }
        },
    )
}
