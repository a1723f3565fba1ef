//! A server with the API, the network feed and compaction, but without controllers.
//!
//! A client is identified by its address. Agents have the identity of their node, so the Node authorizer decides whether
//! they may watch the feed.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::Result;
use tokio::task::spawn_local;
use tokio_util::sync::CancellationToken;
use trireme_api::{Identity, MASTERS, Port};
use trireme_daemon::assembly::{self, AssemblyInputs};
use trireme_raft::Replica;
use trireme_server_xds::{MeshSource, Registry};

use super::{NODES, World};
use crate::cluster::topology::{TLS_PORT, node_host};
use crate::machine;
use crate::server::{self, Server};
use crate::sim::{self, Exit, TcpListener, TcpStream};

pub async fn run(server: Server, world: Rc<World>) -> Exit {
    server::supervise(&server, serve(&server, world)).await
}

async fn serve(server: &Server, world: Rc<World>) -> Result<Arc<Replica>> {
    let replica = server::open(server).await?;
    let inputs = AssemblyInputs {
        name: machine::name(server.machine),
        api: server::api_config(server, replica.clone())?,
        source: MeshSource::new(),
        registry: Registry::new(),
        history: server.history,
    };
    let api = assembly::assemble(inputs, CancellationToken::new())?.api;
    let record = server.record.clone();
    spawn_local(server::bootstrap(api.clone(), replica.clone(), record));

    let listener = TcpListener::bind(TLS_PORT)?;
    let port = Port::new(api);
    spawn_local(async move {
        while let Ok((stream, peer)) = listener.accept().await {
            spawn_local(serve_connection(world.clone(), port.clone(), stream, peer));
        }
    });
    Ok(replica)
}

async fn serve_connection(
    world: Rc<World>,
    port: Port,
    stream: TcpStream,
    peer: SocketAddr,
) -> Option<()> {
    let is_peer = |node: &&str| sim::lookup(&node_host(node)) == peer.ip();
    let identity = match NODES.into_iter().find(is_peer) {
        Some(node) => Identity::new(format!("system:node:{node}"), ["system:nodes"]),
        None => Identity::new("simulation", [MASTERS]),
    };
    let stream = world.credentials.acceptor.accept(stream).await.ok()?;
    let stream: Box<dyn trireme_client::Stream> = Box::new(stream);
    port.serve_connection(stream, Some(identity), true, CancellationToken::new())
        .await
        .ok()
}
