//! DNS capture: answers the pod's UDP queries for ServiceEntry hosts, and forwards all other queries to cluster DNS.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, Metadata, OpCode};
use hickory_proto::rr::{DNSClass, RData, Record, RecordType};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use trireme_proxy_xds::metadata::{DNS_CAPTURE_PORT, DNS_LISTENER};

use crate::shared::Shared;

/// The same as in Istio.
const TTL_SECONDS: u32 = 30;
/// With this many records, a response fits into 512 bytes whatever the name.
const MAX_RECORDS: usize = 8;
/// The largest EDNS payload that clients commonly offer.
const MAX_DATAGRAM_BYTES: usize = 4096;
/// Each forwarded query holds a socket. Further queries are dropped, and their clients retry.
const MAX_FORWARDED: usize = 256;
/// The default timeout of the C library's resolver.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Binds the capture port, and returns the task that serves it.
pub async fn listen(
    shared: Arc<Shared>,
    upstream: SocketAddr,
) -> io::Result<impl Future<Output = ()>> {
    let loopback: IpAddr = if upstream.is_ipv4() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    };
    let socket = Rc::new(UdpSocket::bind((loopback, DNS_CAPTURE_PORT)).await?);
    Ok(async move {
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let mut forwarded = JoinSet::new();
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
                continue;
            };
            while forwarded.try_join_next().is_some() {}
            let query = &buffer[..length];
            let response = shared
                .snapshot()
                .listeners
                .get(DNS_LISTENER)
                .and_then(|listener| answer(&listener.dns_names, query));
            if let Some(response) = response {
                let _ = socket.send_to(&response, client).await;
            } else if forwarded.len() < MAX_FORWARDED {
                forwarded.spawn_local(forward(query.to_vec(), upstream, socket.clone(), client));
            }
        }
    })
}

async fn forward(
    mut message: Vec<u8>,
    upstream: SocketAddr,
    downstream: Rc<UdpSocket>,
    client: SocketAddr,
) -> io::Result<usize> {
    let any: IpAddr = if upstream.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(upstream).await?;
    socket.send(&message).await?;
    message.resize(MAX_DATAGRAM_BYTES, 0);
    let length = tokio::time::timeout(FORWARD_TIMEOUT, socket.recv(&mut message)).await??;
    downstream.send_to(&message[..length], client).await
}

/// Returns the response to an address query for a name in the table.
fn answer(names: &BTreeMap<String, Vec<IpAddr>>, datagram: &[u8]) -> Option<Vec<u8>> {
    let request = Message::from_vec(datagram).ok()?;
    let [query] = &request.queries[..] else {
        return None;
    };
    let is_query = request.metadata.message_type == MessageType::Query
        && request.metadata.op_code == OpCode::Query;
    if !is_query || query.query_class() != DNSClass::IN || !query.query_type().is_ip_addr() {
        return None;
    }

    let name = query.name().to_ascii().to_ascii_lowercase();
    let name = name.trim_end_matches('.');
    let wildcard = || {
        name.match_indices('.')
            .find_map(|(at, _)| names.get(&format!("*{}", &name[at..])))
    };
    let addresses = names.get(name).or_else(wildcard)?.iter();
    let addresses =
        addresses.filter(|address| address.is_ipv4() == (query.query_type() == RecordType::A));
    let mut response = Message::response(request.metadata.id, OpCode::Query);
    response.metadata = Metadata::response_from_request(&request.metadata);
    (
        response.metadata.authoritative,
        response.metadata.recursion_available,
    ) = (true, true);
    response.add_query(query.clone());
    response.add_answers(addresses.take(MAX_RECORDS).map(|address| {
        Record::from_rdata(query.name().clone(), TTL_SECONDS, RData::from(*address))
    }));
    response.to_vec().ok()
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;
    use hickory_proto::rr::Name;

    use super::*;

    #[test]
    fn answers_only_address_queries_for_known_names() {
        let names = ["db.test", "*.wild.test"]
            .map(|name| (name.to_owned(), vec![IpAddr::from([240, 240, 0, 1]); 20]))
            .into();
        for (name, record_type, records) in [
            ("DB.test.", RecordType::A, Some(MAX_RECORDS)),
            ("a.b.wild.test.", RecordType::A, Some(MAX_RECORDS)),
            ("db.test.", RecordType::AAAA, Some(0)),
            ("db.test.", RecordType::SRV, None),
            ("wild.test.", RecordType::A, None),
        ] {
            let mut query = Message::query();
            query.add_query(Query::query(Name::from_ascii(name).unwrap(), record_type));
            let response = answer(&names, &query.to_vec().unwrap());
            assert_eq!(
                response.map(|bytes| Message::from_vec(&bytes).unwrap().answers.len()),
                records,
                "{name}"
            );
        }
        assert_eq!(answer(&names, b"x"), None);
    }
}
