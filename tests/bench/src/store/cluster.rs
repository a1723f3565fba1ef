//! Starts three members of Trireme or etcd. Both use mTLS for clients and TLS between members.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::client::Client;
use crate::control_plane::{ControlPlane, Ports};
use crate::process::Process;

const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Large enough for any run.
const QUOTA_MIB: u64 = 8192;

pub struct Cluster {
    pub name: &'static str,
    pub addresses: Vec<SocketAddr>,
    members: Vec<Process>,
    tls: rustls::ClientConfig,
}

/// Returns three free addresses for each member. The first is for clients.
fn free_addresses() -> Result<Vec<[SocketAddr; 3]>> {
    let listeners: Vec<_> = (0..9)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<Result<_, _>>()?;
    Ok(listeners
        .iter()
        .map(TcpListener::local_addr)
        .collect::<Result<Vec<_>, _>>()?
        .as_chunks()
        .0
        .into())
}

impl Cluster {
    pub async fn trireme(data: &Path) -> Result<Cluster> {
        let all = free_addresses()?;
        let ports: Vec<_> = all
            .iter()
            .map(|[client, peer, api]| Ports {
                api: api.port(),
                peer: peer.port(),
                etcd: Some(client.port()),
            })
            .collect();
        let plane = ControlPlane::start_with(
            &crate::mesh::sibling_binary("trireme")?,
            data,
            Ipv4Addr::LOCALHOST,
            &ports,
            &[&format!("--etcd-quota-mib={QUOTA_MIB}")],
        )
        .await?;
        Ok(Cluster {
            name: "trireme",
            addresses: all.iter().map(|it| it[0]).collect(),
            members: plane.servers,
            tls: plane.tls,
        })
    }

    /// Starts etcd with the certificates of this Trireme cluster.
    pub fn etcd_beside(&self, program: &Path, data: &Path) -> Result<Cluster> {
        let all = free_addresses()?;
        let peers: Vec<_> = all
            .iter()
            .enumerate()
            .map(|(number, it)| format!("m{number}=https://{}", it[1]))
            .collect();
        let mut members = Vec::new();
        for (number, [client, peer, http]) in all.iter().enumerate() {
            // With HTTP on a port of its own, etcd serves gRPC on its faster path.
            let flags = format!(
                "--name m{number} --log-level error --initial-cluster {} --quota-backend-bytes {} --peer-auto-tls
                --listen-peer-urls https://{peer} --initial-advertise-peer-urls https://{peer}
                --listen-client-urls https://{client} --advertise-client-urls https://{client}
                --listen-client-http-urls https://{http} --client-cert-auth --trusted-ca-file server-0/tls/ca.pem
                --cert-file server-0/tls/server.pem --key-file server-0/tls/server-key.pem", peers.join(","), QUOTA_MIB << 20);
            let mut command = Command::new(program);
            command
                .args(flags.split_whitespace())
                .current_dir(data)
                .stderr(std::fs::File::create(
                    data.join(format!("etcd-{number}.log")),
                )?);
            members.push(Process::start(command, "etcd")?);
        }

        Ok(Cluster {
            name: "etcd",
            members,
            addresses: all.iter().map(|it| it[0]).collect(),
            tls: self.tls.clone(),
        })
    }

    pub async fn connect(&self, address: SocketAddr) -> Result<Client> {
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let stream = tokio::net::TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let stream = tokio_rustls::TlsConnector::from(std::sync::Arc::new(tls))
            .connect(
                address.ip().into(),
                tokio::io::BufReader::with_capacity(64 << 10, stream),
            )
            .await?;
        Ok(Client::new(Box::new(stream)))
    }

    pub async fn leader(&self) -> Result<SocketAddr> {
        let started_at = Instant::now();
        while started_at.elapsed() < START_TIMEOUT {
            for address in &self.addresses {
                let status = etcd_workloads::Client::with_tls(*address, &self.tls)
                    .status(Default::default())
                    .await
                    .unwrap_or_default();
                if status
                    .header
                    .is_some_and(|it| it.member_id == status.leader)
                {
                    return Ok(*address);
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        bail!(
            "{} has no leader after {} s",
            self.name,
            START_TIMEOUT.as_secs()
        )
    }

    pub fn cpu(&self) -> Result<Duration> {
        self.members
            .iter()
            .map(|it| it.cpu_nanos().map(Duration::from_nanos))
            .sum()
    }

    pub fn memory(&self) -> Result<u64> {
        self.members.iter().map(Process::resident_bytes).sum()
    }
}
