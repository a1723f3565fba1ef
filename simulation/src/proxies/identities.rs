//! mTLS identity simulation: [sidecars](super::sidecar) in a STRICT mesh, with short-lived certificates issued by the
//! real servers.
//!
//! During a run, pods are replaced by pods that have the same IP but another service account, and the endpoints are
//! updated only later. In addition, servers crash, links are partitioned, and a new CA is introduced. After all faults
//! are healed, the old CA is removed. No call may fail because of this removal. Some runs start in PERMISSIVE mode and
//! switch to STRICT during a rollout, while plaintext clients have open connections.

use std::cell::RefCell;
use std::rc::Rc;

use anyhow::{Result, anyhow, ensure};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_mesh::{CA_IN_USE_ANNOTATION, SELF_SIGNED_CA_SECRET};
use trireme_proxy_core::planted::Bug;

use super::objects::{self, object, with_spec};
use super::plan::{Plan, SERVERS};
use super::record::{Record, now_ms};
use super::server::ControlPlane;
use super::sidecar::{self, ACCOUNTS, APPLICATION_PORT, Monitor, Pod};
use super::topology::{NAMESPACE, PORT};
use super::writer::Operation;
use super::{CONVERGENCE_TIMEOUT_MS, WRITE_TIMEOUT_MS};
use crate::machine;
use crate::outcome::Outcome;
use crate::sim::{self, Sim};
use crate::verdict;

/// The deliberately injected (planted) proxy bugs that only the mTLS identity simulation can detect.
pub const BUGS: [Bug; 3] = [
    Bug::AnyServerIdentity,
    Bug::NoRenewal,
    Bug::PlaintextAccepted,
];
const MESH_NAMESPACE: &str = "istio-system";
/// Number of hosts, each with one pod. Pods on the first two hosts are always replaced by pods of the same service
/// account, so that every Service has an endpoint.
const SLOTS: usize = 4;
/// Lifetime of a workload certificate.
const CERTIFICATE_TTL_MS: u64 = 60_000;
/// Number of faults per run. With this many faults, the fault phase lasts until after the first certificate renewals.
const FAULTS: u32 = 6;
/// Maximum duration of one stage of an injected fault. Each fault runs in three stages.
const STAGE_MS: u64 = 4_000;

struct World {
    sim: Sim,
    random: ChaCha8Rng,
    control_plane: ControlPlane,
    record: Record,
    monitor: Rc<Monitor>,
    pods: Rc<RefCell<Vec<Pod>>>,
}

fn slot_name(slot: usize) -> String {
    format!("place-{slot}")
}

fn mesh_object(kind: &str, name: &str, fields: Value) -> Value {
    let mut manifest = object(kind, name, fields);
    manifest["metadata"]["namespace"] = json!(MESH_NAMESPACE);
    manifest
}

fn ca_secret(name: &str) -> Result<Value> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = rcgen::CertificateParams::default();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let data = json!({ "ca-cert.pem": params.self_signed(&key)?.pem(), "ca-key.pem": key.serialize_pem() });
    Ok(mesh_object("Secret", name, json!({ "stringData": data })))
}

fn peer_authentication(mode: &str) -> Value {
    let fields = json!({ "spec": { "mtls": { "mode": mode } } });
    mesh_object("PeerAuthentication", "default", fields)
}

/// Returns a copy of the CA Secret with the annotation that marks the CA as in use. In a real cluster, the leader sets
/// this annotation.
fn in_use(ca: &Value) -> Value {
    let mut marked = ca.clone();
    marked["metadata"]["annotations"] = json!({ CA_IN_USE_ANNOTATION: "true" });
    marked
}

impl World {
    fn put(&self, object: Value) {
        self.control_plane.writes.put(object);
    }

    fn delete(&self, object: Value) {
        self.control_plane.writes.push(Operation::Delete, object);
    }

    fn run(&mut self, time_ms: u64) -> Result<()> {
        let end_ms = now_ms() + time_ms;
        while now_ms() < end_ms {
            self.sim
                .step()
                .map_err(|error| anyhow!("a host failed: {error}"))?;
        }
        Ok(())
    }

    fn run_random_time(&mut self) -> Result<()> {
        let time_ms = self.random.random_range(0..STAGE_MS);
        self.run(time_ms)
    }

    fn wait_for_writes(&mut self) -> Result<()> {
        let end_ms = now_ms() + WRITE_TIMEOUT_MS;
        while self.control_plane.writes.waiting() > 0 {
            ensure!(
                now_ms() < end_ms,
                "not all objects were written within {WRITE_TIMEOUT_MS} ms"
            );
            self.run(1)?;
        }
        Ok(())
    }

    fn set_up(&mut self, ca: &Value) -> Result<()> {
        self.put(objects::namespace(MESH_NAMESPACE));
        self.put(objects::namespace(NAMESPACE));

        let ttl = format!("{}s", CERTIFICATE_TTL_MS / 1_000);
        let mesh_config = json!({ "defaultConfig": { "proxyMetadata": { "SECRET_TTL": ttl } } });
        let fields = json!({ "data": { "mesh": mesh_config.to_string() } });
        self.put(mesh_object("ConfigMap", "istio", fields));
        self.put(in_use(ca));
        self.put(peer_authentication(match self.monitor.permissive.get() {
            true => "PERMISSIVE",
            false => "STRICT",
        }));

        for (index, name) in ACCOUNTS.into_iter().enumerate() {
            self.put(object("ServiceAccount", name, json!({})));
            let service = json!({
                "clusterIP": objects::cluster_ip(index), "selector": { "app": name },
                "ports": [{ "name": "http", "port": PORT, "targetPort": APPLICATION_PORT }],
            });
            self.put(with_spec("Service", name, service));
            // Keep connections short, because certificates are verified only during the handshake.
            let policy = json!({ "connectionPool": { "http": { "maxRequestsPerConnection": 2 } } });
            let rule = json!({ "host": objects::host(name), "trafficPolicy": policy });
            self.put(with_spec("DestinationRule", name, rule));
        }

        for slot in 0..SLOTS {
            let pod = self.new_pod(slot, ACCOUNTS[slot % ACCOUNTS.len()]);
            self.pods.borrow_mut().push(pod);
        }
        self.put_endpoints();
        self.wait_for_writes()?;
        for slot in 0..SLOTS {
            let pods = self.pods.clone();
            self.sim
                .host(slot_name(slot), move || pods.borrow()[slot].clone().run());
        }

        let addresses = self.pods.borrow().iter().map(|pod| pod.address).collect();
        self.sim
            .client("stranger", sidecar::plaintext_client(addresses));
        self.run_random_time()
    }

    fn new_pod(&mut self, slot: usize, account: &'static str) -> Pod {
        let address = sim::lookup(&slot_name(slot));
        let seed = self.random.random::<u64>();
        let name = format!("{account}-{:x}", seed >> 32);
        let containers =
            ["application", "istio-proxy"].map(|name| json!({ "name": name, "image": name }));
        let spec = json!({ "serviceAccountName": account, "containers": containers });
        let labels = json!({ "app": account });
        objects::put_pod(&self.control_plane.writes, &name, address, labels, spec);
        let accounts = &self.control_plane.accounts;
        accounts.borrow_mut().insert(address, account);
        Pod {
            name,
            account,
            address,
            seed,
            monitor: self.monitor.clone(),
        }
    }

    fn put_endpoints(&self) {
        for service in ACCOUNTS {
            let pods = self.pods.borrow();
            let endpoints = pods
                .iter()
                .filter(|pod| pod.account == service)
                .map(|pod| objects::endpoint(&pod.name, pod.address, json!({ "ready": true })))
                .collect();
            let slice = objects::endpoint_slice(service, service, APPLICATION_PORT, endpoints);
            self.put(slice);
        }
    }

    /// Replaces a pod with a new one at the same IP. The old Pod object and its endpoint are removed later, in random
    /// order.
    fn replace_pod(&mut self) -> Result<()> {
        let slot = self.random.random_range(0..SLOTS);
        let old = self.pods.borrow()[slot].clone();
        let other = ACCOUNTS[usize::from(old.account == ACCOUNTS[0])];
        self.sim.crash(slot_name(slot));
        let new = self.new_pod(slot, ACCOUNTS.get(slot).copied().unwrap_or(other));
        let message = format!("{} takes the address of {}", new.name, old.name);
        self.record.fault(message);
        self.pods.borrow_mut()[slot] = new;
        self.sim.bounce(slot_name(slot));
        let object_first = self.random.random_bool(0.5);
        for is_object in [object_first, !object_first] {
            self.run_random_time()?;
            match is_object {
                true => self.delete(object("Pod", &old.name, json!({}))),
                false => self.put_endpoints(),
            }
        }
        self.run_random_time()
    }

    /// Injects one fault and replaces a pod while the fault lasts. The fault either crashes a server, or partitions a
    /// server or a pod from the control plane servers.
    fn fault(&mut self) -> Result<()> {
        let server = self.random.random_range(1..=SERVERS);
        let victim = match self.random.random_range(0..3) {
            0 => return self.replace_pod_without_server(server),
            1 => machine::name(server),
            _ => slot_name(self.random.random_range(0..SLOTS)),
        };
        self.record
            .fault(format_args!("{victim} is partitioned from the servers"));
        let others = || {
            (1..=SERVERS)
                .map(machine::name)
                .filter(|server| *server != victim)
        };
        others().for_each(|other| self.sim.partition(&victim, other));
        self.replace_pod()?;
        others().for_each(|other| self.sim.repair(&victim, other));
        self.wait_for_writes()
    }

    fn replace_pod_without_server(&mut self, server: u64) -> Result<()> {
        let name = machine::name(server);
        self.record.fault(format_args!("{name} is down"));
        let machines = &self.control_plane.machines;
        machines.crash(&mut self.sim, server, false);
        self.replace_pod()?;
        self.sim.bounce(&name);
        self.wait_for_writes()
    }

    /// Switches the mTLS mode from PERMISSIVE to STRICT during a rollout. STRICT must be in effect once the proxies
    /// have had enough fault-free time for their configuration to converge. Later rollouts and faults must not cause
    /// plaintext to be accepted again.
    fn switch_to_strict(&mut self) -> Result<()> {
        for slot in 0..SLOTS {
            let address = self.pods.borrow()[slot].address;
            self.sim.client(
                format!("regular-{slot}"),
                sidecar::persistent_plaintext_client(address),
            );
        }
        self.run(CONVERGENCE_TIMEOUT_MS)?;
        ensure!(
            self.monitor.plaintext.get() > 0,
            "no plaintext request succeeded in PERMISSIVE mode"
        );
        self.fault()?;
        self.record.fault("the mesh switches to STRICT");
        self.put(peer_authentication("STRICT"));
        self.fault()?;
        self.run(CONVERGENCE_TIMEOUT_MS)?;
        self.monitor.permissive.set(false);
        Ok(())
    }

    fn run_scenario(&mut self) -> Result<()> {
        let old = ca_secret(SELF_SIGNED_CA_SECRET)?;
        let new = ca_secret("cacerts")?;
        self.set_up(&old)?;
        if self.monitor.permissive.get() {
            self.switch_to_strict()?;
        }

        let rotation_at = self.random.random_range(0..FAULTS);
        // In some runs, the new CA starts to sign certificates before all proxies trust it. Calls may then fail, but no
        // other property may be violated.
        let signs_early = self.random.random_bool(0.3);
        for number in 0..FAULTS {
            if number == rotation_at {
                self.put(match signs_early {
                    true => in_use(&new),
                    false => new.clone(),
                });
            }
            self.fault()?;
        }

        self.run(CONVERGENCE_TIMEOUT_MS)?;
        self.monitor.fault_free.set(true);
        self.put(in_use(&new));
        // Wait until all certificates from the old CA have expired.
        self.run(CERTIFICATE_TTL_MS + STAGE_MS)?;
        self.delete(old);
        self.wait_for_writes()?;

        let before = self.monitor.succeeded.get();
        self.run(STAGE_MS)?;
        ensure!(
            self.monitor.succeeded.get() > before,
            "no call succeeded under the new CA"
        );
        Ok(())
    }
}

pub fn run(
    plan: &Plan,
    mut random: ChaCha8Rng,
    record: Record,
    begins_permissive: bool,
) -> Result<Outcome> {
    let mut sim = plan.new_sim(&mut random);
    let control_plane = ControlPlane::default();
    control_plane.start(&mut sim, plan, &mut random, &record)?;
    let monitor = Rc::new(Monitor {
        record: record.clone(),
        permissive: begins_permissive.into(),
        ..Monitor::default()
    });
    let mut world = World {
        sim,
        random,
        control_plane,
        record: record.clone(),
        monitor,
        pods: Rc::default(),
    };
    if let Err(error) = world.run_scenario() {
        record.violation(error);
    }

    verdict::check_consensus(&record.servers);
    let faults = record.servers.recorded().faults;
    Ok(record.outcome(vec![
        ("proxies", SLOTS as u64),
        ("faults", faults),
        ("requests", world.monitor.succeeded.get()),
        ("plaintext requests", world.monitor.plaintext.get()),
        ("handshakes", world.monitor.handshakes.get()),
    ]))
}
