//! Starts stock etcd, kube-apiserver, kube-controller-manager and kube-scheduler on the loopback address.
//!
//! The settings are kubeadm's, except that the client rate limits are lifted and etcd is reached without TLS. Streaming
//! lists are disabled, because they need a newer etcd than Debian and conda-forge have.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::json;
use trireme_identity::{CertificateAuthority, Credential, Subject};

use super::system::{CLUSTER_CIDR, System};
use crate::process::Process;
use crate::release::free_ports;

const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CLIENT_FLAGS: &str =
    "--kube-api-qps=10000 --kube-api-burst=10000 --leader-elect=false --secure-port=0";

pub async fn start(binaries: &Path, directory: &Path) -> anyhow::Result<System> {
    let ports = free_ports()?;
    let api_port = ports[0].api;
    let etcd_ports = ports[1];
    let mut system = System {
        name: "Kubernetes",
        addresses: vec![format!("127.0.0.1:{api_port}")],
        ca: CertificateAuthority::generate("kubernetes")?,
        processes: Vec::new(),
        raft: None,
        join: None,
    };
    write_credentials(&system, directory)?;

    let spawn = |name: &str, flags: String| {
        let mut command = Command::new(std::path::absolute(binaries.join(name))?);
        command
            .args(flags.split_whitespace())
            .current_dir(directory);
        command.stderr(File::create(directory.join(format!("{name}.log")))?);
        Process::start(command, name)
    };
    let [etcd, peer] =
        [etcd_ports.api, etcd_ports.peer].map(|port| format!("http://127.0.0.1:{port}"));
    let flags = format!(
        "--data-dir=etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} --listen-peer-urls={peer}
         --initial-advertise-peer-urls={peer} --initial-cluster=default={peer} --snapshot-count=10000"
    );
    system.processes.push(spawn("etcd", flags)?);

    let flags = format!(
        "--etcd-servers={etcd} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={api_port}
         --feature-gates=WatchList=false
         --endpoint-reconciler-type=none --service-cluster-ip-range=10.43.0.0/16 --client-ca-file=ca.pem
         --tls-cert-file=server.pem --tls-private-key-file=server-key.pem --authorization-mode=Node,RBAC
         --enable-admission-plugins=NodeRestriction --service-account-issuer=https://kubernetes.default.svc
         --service-account-key-file=server.pem --service-account-signing-key-file=server-key.pem"
    );
    system.processes.push(spawn("kube-apiserver", flags)?);
    wait_for(&mut system, "/readyz").await?;

    let flags = format!(
        "{CLIENT_FLAGS} --kubeconfig=kube-controller-manager.json --use-service-account-credentials
         --root-ca-file=ca.pem --service-account-private-key-file=server-key.pem --flex-volume-plugin-dir=flex
         --allocate-node-cidrs --cluster-cidr={CLUSTER_CIDR}"
    );
    system
        .processes
        .push(spawn("kube-controller-manager", flags)?);

    let flags = format!("{CLIENT_FLAGS} --kubeconfig=kube-scheduler.json");
    system.processes.push(spawn("kube-scheduler", flags)?);
    wait_for(
        &mut system,
        "/api/v1/namespaces/default/serviceaccounts/default",
    )
    .await?;
    Ok(system)
}

fn write_credentials(system: &System, directory: &Path) -> anyhow::Result<()> {
    let write = |name: &str, credential: Credential| {
        std::fs::write(
            directory.join(format!("{name}.pem")),
            credential.certificate_pem,
        )?;
        std::fs::write(
            directory.join(format!("{name}-key.pem")),
            credential.key_pem,
        )
    };
    std::fs::write(directory.join("ca.pem"), system.ca.certificate_pem())?;

    let server = Subject {
        common_name: "kube-apiserver".into(),
        organization: None,
        addresses: vec!["127.0.0.1".into()],
    };
    write("server", system.ca.issue(&server)?)?;
    for name in ["kube-controller-manager", "kube-scheduler"] {
        write(name, system.credential(&format!("system:{name}"), None)?)?;
        let cluster = json!({"server": format!("https://{}", system.addresses[0]), "certificate-authority": "ca.pem"});
        let user = json!({"client-certificate": format!("{name}.pem"), "client-key": format!("{name}-key.pem")});
        let kubeconfig = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": name, "cluster": cluster}],
            "users": [{"name": name, "user": user}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
            "current-context": name,
        });
        std::fs::write(
            directory.join(format!("{name}.json")),
            kubeconfig.to_string(),
        )?;
    }
    Ok(())
}

/// Waits until a GET request for `path` succeeds. Fails as soon as a process exits.
async fn wait_for(system: &mut System, path: &str) -> anyhow::Result<()> {
    let admin = system.admin(0)?;
    let polling = async {
        while !matches!(
            tokio::time::timeout(4 * POLL_INTERVAL, admin.get(path)).await,
            Ok(Ok(_))
        ) {
            system.processes.iter_mut().try_for_each(Process::check)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let started = tokio::time::timeout(START_TIMEOUT, polling).await;
    started.with_context(|| format!("timed out waiting for Kubernetes to serve {path}"))?
}
