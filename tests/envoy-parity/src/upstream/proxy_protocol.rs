//! Parser for PROXY protocol headers, which carry the original client's addresses.

use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// Maximum length of a version 1 header, according to the specification.
const MAX_LINE_BYTES: usize = 107;
/// Start of a version 2 header: the signature, the PROXY command, TCP over IPv4, and the length of the addresses.
const V2_PREFIX: &[u8; 16] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c";

/// Reads a PROXY protocol version 1 header from `stream`, and no bytes beyond it. Returns the source and destination
/// addresses as JSON.
pub async fn read_v1(stream: &mut TcpStream) -> Result<Value> {
    let mut line = String::new();
    while !line.ends_with("\r\n") {
        ensure!(line.len() < MAX_LINE_BYTES, "the PROXY header is too long");
        line.push(stream.read_u8().await?.into());
    }
    let fields: Vec<&str> = line.trim_end().split(' ').collect();
    let ["PROXY", "TCP4", from, to, from_port, to_port] = fields[..] else {
        bail!("expected a PROXY header for TCP over IPv4, got {line}");
    };
    let from = format!("{from}:{from_port}");
    let to = format!("{to}:{to_port}");
    Ok(json!({ "version": 1, "from": from, "to": to }))
}

/// Reads a PROXY protocol version 2 header from `stream`, and no bytes beyond it. Returns the source and destination
/// addresses as JSON.
pub async fn read_v2(stream: &mut TcpStream) -> Result<Value> {
    let mut begin = [0; V2_PREFIX.len()];
    stream.read_exact(&mut begin).await?;
    ensure!(
        begin == *V2_PREFIX,
        "expected a PROXY header for TCP over IPv4, got {begin:?}"
    );
    let from = Ipv4Addr::from(stream.read_u32().await?);
    let to = Ipv4Addr::from(stream.read_u32().await?);
    let from = SocketAddrV4::new(from, stream.read_u16().await?);
    let to = SocketAddrV4::new(to, stream.read_u16().await?);
    Ok(json!({ "version": 2, "from": from.to_string(), "to": to.to_string() }))
}
