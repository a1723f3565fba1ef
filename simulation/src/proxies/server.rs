//! The control plane: complete servers, assembled by the product's own code. Each has the Raft replica on its disk, the
//! API server, the mesh configuration controller and the xDS service.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use tokio_util::sync::CancellationToken;
use trireme_api::{Identity, MASTERS, Port};
use trireme_daemon::assembly::{AssemblyInputs, assemble};
use trireme_raft::Replica;
use trireme_server_xds::{MeshSource, Registry};

use super::plan::{Plan, SERVERS};
use super::record::Record;
use super::topology::NAMESPACE;
use super::writer::{self, WriteQueue};
use crate::disk::Disk;
use crate::machine::{API_PORT, Machines, name};
use crate::server::{Server, api_config, bootstrap, open, supervise};
use crate::sim::{self, Exit, Sim, TcpListener};

/// The service accounts by pod IP, for pods that do not use `default`.
type Accounts = Rc<RefCell<BTreeMap<IpAddr, &'static str>>>;

/// Returns the xDS address of each server.
pub fn addresses() -> Vec<String> {
    let address = |server| format!("{}:{API_PORT}", name(server));
    (1..=SERVERS).map(address).collect()
}

/// The servers, and the client that writes objects to them.
#[derive(Default)]
pub struct ControlPlane {
    pub machines: Machines,
    pub writes: Rc<WriteQueue>,
    pub accounts: Accounts,
}

impl ControlPlane {
    pub fn start(
        &self,
        sim: &mut Sim,
        plan: &Plan,
        random: &mut ChaCha8Rng,
        record: &Record,
    ) -> anyhow::Result<()> {
        for machine in 1..=SERVERS {
            let disk = Disk::new(random.random(), plan.disk);
            self.machines.install(machine, machine, disk);
        }
        let token_key_pem =
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
        for machine in 1..=SERVERS {
            let server = Server {
                machine,
                machines: self.machines.clone(),
                timing: plan.timing.clone(),
                history: plan.history,
                token_key_pem: token_key_pem.clone(),
                record: record.servers.clone(),
            };
            let accounts = self.accounts.clone();
            sim.host(name(machine), move || run(server.clone(), accounts.clone()));
        }

        let writer = writer::run(random.random(), self.writes.clone(), record.clone());
        sim.client(writer::HOST, writer);
        Ok(())
    }
}

async fn run(server: Server, accounts: Accounts) -> Exit {
    supervise(&server, serve(&server, accounts)).await
}

async fn serve(server: &Server, accounts: Accounts) -> anyhow::Result<Arc<Replica>> {
    let replica = open(server).await?;
    let inputs = AssemblyInputs {
        name: name(server.machine),
        api: api_config(server, replica.clone())?,
        source: MeshSource::new(),
        registry: Registry::new(),
        history: server.history,
    };
    let api = assemble(inputs, CancellationToken::new())?.api;
    let bootstrapping = bootstrap(api.clone(), replica.clone(), server.record.clone());
    tokio::task::spawn_local(bootstrapping);
    let listener = TcpListener::bind(API_PORT)?;
    tokio::task::spawn_local(accept(Port::new(api), listener, accounts));
    Ok(replica)
}

/// Returns the identity of the client at IP address `peer`, in place of certificate or token authentication. The host
/// that writes the simulation's API objects is an administrator. Any other client has the service account of the
/// workload at that address.
fn identity(peer: IpAddr, accounts: &Accounts) -> Identity {
    if peer == sim::lookup(writer::HOST) {
        return Identity::new("simulation", [MASTERS]);
    }
    let account = accounts.borrow().get(&peer).copied();
    Identity::of_service_account(NAMESPACE, account.unwrap_or("default"), "")
}

async fn accept(port: Port, listener: TcpListener, accounts: Accounts) {
    while let Ok((stream, peer)) = listener.accept().await {
        let identity = Some(identity(peer.ip(), &accounts));
        let connection =
            port.clone()
                .serve_connection(stream, identity, true, CancellationToken::new());
        tokio::spawn(async move { connection.await.ok() });
    }
}
