//! The status of a simulated server. The collection and the link probes are those of the real server.

use std::io;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;
use tonic::Status;
use trireme_client::v1::ServerStatus;
use trireme_daemon::StableEndpoint;
use trireme_daemon::cluster::peer_query;
use trireme_daemon::cluster::status::{self, ApiPorts, StatusCollector};
use trireme_raft::Replica;

use super::cluster::Cluster;
use super::plan::Bug;
use crate::machine::API_PORT;
use crate::sim::{TcpListener, TcpStream};

/// Any PID but 0, which marks a server that does not respond. The real one would differ between two runs of a seed.
const PID: u32 = 1;

fn own_status(replica: &Replica, zone: &str) -> ServerStatus {
    ServerStatus {
        pid: PID,
        zone: zone.to_owned(),
        ..status::of_replica(replica)
    }
}

/// Responds to link probes, and sends the server's status to each client of its API port.
pub async fn serve(cluster: Rc<Cluster>, machine: u64, replica: Arc<Replica>) -> io::Result<()> {
    if cluster.plan.bug != Some(Bug::LinksUnprobed) {
        let no_maintenance = |_| Err(io::ErrorKind::Unsupported.into());
        peer_query::serve(&replica, no_maintenance, StableEndpoint::default());
    }

    let zone = cluster.plan.zone(machine);
    if cluster.plan.is_witness(machine) {
        let weak = Arc::downgrade(&replica);
        replica.set_details(Box::new(move || {
            let status = weak.upgrade().map(|replica| own_status(&replica, &zone));
            status.unwrap_or_default().encode_to_vec().into()
        }));
        return Ok(());
    }

    let listener = TcpListener::bind(API_PORT)?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        if !cluster.closed_api_ports.borrow().contains(&machine) {
            let response = own_status(&replica, &zone).encode_to_vec();
            tokio::task::spawn_local(async move { stream.write_all(&response).await });
        }
    }
}

struct SimulatedApiPorts;

impl ApiPorts for SimulatedApiPorts {
    fn status<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<ServerStatus, Status>> {
        Box::pin(async move {
            let mut response = Vec::new();
            let mut stream = TcpStream::connect(address.to_owned()).await?;
            stream.read_to_end(&mut response).await?;

            let status = ServerStatus::decode(&response[..]).ok();
            let status = status.filter(|status| status.pid == PID);
            status.ok_or_else(|| Status::unavailable("the connection was closed"))
        })
    }
}

/// Asks the server on `machine` for the statuses of all servers. Returns `None` if it is not running.
pub fn request(cluster: &Cluster, machine: u64) -> Option<JoinHandle<Vec<ServerStatus>>> {
    let zone = cluster.plan.zone(machine);
    cluster.on_server(machine, |replica| async move {
        let collector = StatusCollector {
            replica: &replica,
            peers: &SimulatedApiPorts,
        };
        collector.collect(own_status(&replica, &zone)).await
    })
}
