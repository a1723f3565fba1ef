//! A world of identities: [sidecars](super::sidecar) in a strict mesh, with short-lived certificates of the real servers.
//!
//! Pods are replaced by pods of other accounts at the same addresses while their endpoints lag, servers fall and links
//! are cut, and another authority comes. When all has healed the old authority is given up, and no call may fail over it.
//! Some worlds begin permissive and become strict in the midst of a roll-out, under strangers whose connections are open.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_mesh::{AUTHORITY_SECRET, IN_USE};
use trireme_proxy_core::planted::Bug;

use super::objects::{self, NAMESPACE, PORT, SERVICE_ADDRESS, istio, object};
use super::plan::{Plan, SERVERS};
use super::record::{Record, now_ms};
use super::server::Accounts;
use super::sidecar::{self, ACCOUNTS, APPLICATION_PORT, Pod, Witness};
use super::writer::{Order, Orders};
use super::{CONVERGE_MS, WRITE_MS, control_plane};
use crate::machine::{self, Machines};
use crate::runner::Outcome;
use crate::sim::{self, Sim};
use crate::verdict;

/// Those that only this world can find.
pub const BUGS: [Bug; 3] = [Bug::AnyServerIdentity, Bug::NoRenewal, Bug::PlaintextLetIn];
const MESH_NAMESPACE: &str = "istio-system";
/// Machines with a pod each. The first two keep their accounts, so that every Service has an endpoint.
const PLACES: usize = 4;
/// Of a certificate.
const LIFE_MS: u64 = 60_000;
/// Together they reach past the first renewals.
const FAULTS: u32 = 6;
/// Each of the three parts of a fault, at most.
const STAGE_MS: u64 = 4_000;

struct World<'a> {
    sim: Sim<'a>,
    random: ChaCha8Rng,
    orders: Orders,
    accounts: Accounts,
    machines: Machines,
    witness: Rc<Witness>,
    pods: Rc<RefCell<Vec<Pod>>>,
}

fn place_name(place: usize) -> String {
    format!("place-{place}")
}

fn of_mesh(kind: &str, api_version: &str, name: &str, rest: Value) -> Value {
    let mut made = object(kind, api_version, name, rest);
    made["metadata"]["namespace"] = json!(MESH_NAMESPACE);
    made
}

fn authority(name: &str) -> Result<Value> {
    let key = rcgen::KeyPair::generate()?;
    let mut wanted = rcgen::CertificateParams::default();
    wanted
        .distinguished_name
        .push(rcgen::DnType::CommonName, name);
    wanted.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let data = json!({ "ca-cert.pem": wanted.self_signed(&key)?.pem(), "ca-key.pem": key.serialize_pem() });
    Ok(of_mesh("Secret", "v1", name, json!({ "stringData": data })))
}

fn peers(mode: &str) -> Value {
    let rest = json!({ "spec": { "mtls": { "mode": mode } } });
    of_mesh(
        "PeerAuthentication",
        "security.istio.io/v1",
        "default",
        rest,
    )
}

/// As the leader marks it.
fn in_use(authority: &Value) -> Value {
    let mut marked = authority.clone();
    marked["metadata"]["annotations"] = json!({ IN_USE: "true" });
    marked
}

impl World<'_> {
    fn put(&self, object: Value) {
        self.orders.push(object.into());
    }

    fn delete(&self, object: Value) {
        self.orders.push(Order {
            gone: true,
            ..object.into()
        });
    }

    fn run(&mut self, time_ms: u64) -> Result<()> {
        let end_ms = now_ms() + time_ms;
        while now_ms() < end_ms {
            self.sim
                .step()
                .map_err(|error| anyhow!("a host ended: {error}"))?;
        }
        Ok(())
    }

    fn a_while(&mut self) -> Result<()> {
        let time_ms = self.random.random_range(0..STAGE_MS);
        self.run(time_ms)
    }

    fn written(&mut self) -> Result<()> {
        let end_ms = now_ms() + WRITE_MS;
        while self.orders.waiting() > 0 {
            ensure!(
                now_ms() < end_ms,
                "not everything is written within {WRITE_MS} ms"
            );
            self.run(1)?;
        }
        Ok(())
    }

    fn set_up(&mut self, authority: &Value) -> Result<()> {
        for name in [MESH_NAMESPACE, NAMESPACE] {
            self.put(
                json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } }),
            );
        }
        let options = json!({ "defaultConfig": { "proxyMetadata": { "SECRET_TTL": format!("{}s", LIFE_MS / 1_000) } } });
        self.put(of_mesh(
            "ConfigMap",
            "v1",
            "istio",
            json!({ "data": { "mesh": options.to_string() } }),
        ));
        self.put(in_use(authority));
        self.put(peers(match self.witness.permissive.get() {
            true => "PERMISSIVE",
            false => "STRICT",
        }));
        let [a, b, c, first] = SERVICE_ADDRESS;
        for (name, d) in ACCOUNTS.into_iter().zip(first..) {
            self.put(object("ServiceAccount", "v1", name, json!({})));
            let port = json!({ "name": "http", "port": PORT, "targetPort": APPLICATION_PORT });
            self.put(object("Service", "v1", name, json!({ "spec": { "clusterIP": format!("{a}.{b}.{c}.{d}"), "selector": { "app": name }, "ports": [port] } })));
            // Certificates count only when a connection begins.
            let brief = json!({ "connectionPool": { "http": { "maxRequestsPerConnection": 2 } } });
            self.put(istio(
                "DestinationRule",
                name,
                json!({ "host": objects::host(name), "trafficPolicy": brief }),
            ));
        }
        for place in 0..PLACES {
            let pod = self.new_pod(place, ACCOUNTS[place % ACCOUNTS.len()]);
            self.pods.borrow_mut().push(pod);
        }
        self.put_endpoints();
        self.written()?;
        for place in 0..PLACES {
            let pods = self.pods.clone();
            self.sim.host(place_name(place), move || {
                pods.borrow()[place].clone().run()
            });
        }
        let addresses = self.pods.borrow().iter().map(|pod| pod.address).collect();
        self.sim.client("stranger", sidecar::stranger(addresses));
        self.a_while()
    }

    fn new_pod(&mut self, place: usize, account: &'static str) -> Pod {
        let (address, seed) = (
            self.sim.lookup(place_name(place)),
            self.random.random::<u64>(),
        );
        let name = format!("{account}-{:x}", seed >> 32);
        for mut order in objects::pod(&name, address, json!({ "app": account })) {
            let containers =
                ["application", "istio-proxy"].map(|it| json!({ "name": it, "image": it }));
            order.object["spec"] =
                json!({ "serviceAccountName": account, "containers": containers });
            self.orders.push(order);
        }
        self.accounts.borrow_mut().insert(address, account);
        Pod {
            name,
            account,
            address,
            seed,
            witness: self.witness.clone(),
        }
    }

    fn put_endpoints(&self) {
        for service in ACCOUNTS {
            let pods = self.pods.borrow();
            let endpoints = pods.iter().filter(|pod| pod.account == service).map(|pod| {
                json!({ "addresses": [pod.address.to_string()], "conditions": { "ready": true },
                    "targetRef": { "kind": "Pod", "name": pod.name, "namespace": NAMESPACE } })
            });
            let slice = json!({
                "metadata": { "labels": { "kubernetes.io/service-name": service } },
                "addressType": "IPv4", "endpoints": endpoints.collect::<Value>(),
                "ports": [{ "name": "http", "port": APPLICATION_PORT, "protocol": "TCP" }],
            });
            self.put(object(
                "EndpointSlice",
                "discovery.k8s.io/v1",
                service,
                slice,
            ));
        }
    }

    /// Another pod takes an address. The old one's object and its endpoint go later, in either order.
    fn roll(&mut self) -> Result<()> {
        let place = self.random.random_range(0..PLACES);
        let old = self.pods.borrow()[place].clone();
        let other = ACCOUNTS[usize::from(old.account == ACCOUNTS[0])];
        self.sim.crash(place_name(place));
        let new = self.new_pod(place, ACCOUNTS.get(place).copied().unwrap_or(other));
        self.witness.record.fault(format_args!(
            "{} takes the address of {}",
            new.name, old.name
        ));
        self.pods.borrow_mut()[place] = new;
        self.sim.bounce(place_name(place));
        let object_first = self.random.random_bool(0.5);
        for is_object in [object_first, !object_first] {
            self.a_while()?;
            match is_object {
                true => self.delete(object("Pod", "v1", &old.name, json!({}))),
                false => self.put_endpoints(),
            }
        }
        self.a_while()
    }

    /// A roll-out while a server is down, or while a server or a pod reaches no server.
    fn fault(&mut self) -> Result<()> {
        let server = self.random.random_range(1..=SERVERS);
        let victim = match self.random.random_range(0..3) {
            0 => return self.roll_without(server),
            1 => machine::name(server),
            _ => place_name(self.random.random_range(0..PLACES)),
        };
        self.witness
            .record
            .fault(format_args!("{victim} reaches no server"));
        let others = || (1..=SERVERS).map(machine::name).filter(|it| *it != victim);
        others().for_each(|other| self.sim.partition(&victim, other));
        self.roll()?;
        others().for_each(|other| self.sim.repair(&victim, other));
        self.written()
    }

    fn roll_without(&mut self, server: u64) -> Result<()> {
        let name = machine::name(server);
        self.witness.record.fault(format_args!("{name} is down"));
        self.sim.crash(&name);
        self.machines.stopped(server);
        if let Some(disk) = self.machines.disk(server) {
            disk.crash();
        }
        self.roll()?;
        self.sim.bounce(&name);
        self.written()
    }

    /// From permissive to strict during a roll-out. It is in force when all has been well for as long as a configuration
    /// may take; the roll-outs and faults that follow must not open anything again.
    fn tighten(&mut self) -> Result<()> {
        for place in 0..PLACES {
            let address = self.pods.borrow()[place].address;
            self.sim
                .client(format!("regular-{place}"), sidecar::regular(address));
        }
        self.run(CONVERGE_MS)?;
        ensure!(
            self.witness.plain.get() > 0,
            "a permissive mesh lets no stranger in"
        );
        self.fault()?;
        self.witness
            .record
            .fault(format_args!("the mesh becomes strict"));
        self.put(peers("STRICT"));
        self.fault()?;
        self.run(CONVERGE_MS)?;
        self.witness.permissive.set(false);
        Ok(())
    }

    fn play(&mut self) -> Result<()> {
        let (old, new) = (authority(AUTHORITY_SECRET)?, authority("cacerts")?);
        self.set_up(&old)?;
        if self.witness.permissive.get() {
            self.tighten()?;
        }
        let comes = self.random.random_range(0..FAULTS);
        // In some worlds it signs before all have heard of it: calls may fail then, and nothing else.
        let hasty = self.random.random_bool(0.3);
        for number in 0..FAULTS {
            if number == comes {
                self.put(if hasty { in_use(&new) } else { new.clone() });
            }
            self.fault()?;
        }
        self.run(CONVERGE_MS)?;
        self.witness.calm.set(true);
        self.put(in_use(&new));
        // No certificate of before lasts through this.
        self.run(LIFE_MS + STAGE_MS)?;
        self.delete(old);
        self.written()?;
        let before = self.witness.answered.get();
        self.run(STAGE_MS)?;
        ensure!(
            self.witness.answered.get() > before,
            "no call is answered under the new authority"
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
    let mut sim = Sim::new(sim::Character {
        seed: random.random(),
        latency: Duration::from_millis(plan.latency_ms),
    });
    let (orders, accounts) = (Orders::default(), Accounts::default());
    let machines = control_plane(&mut sim, plan, &mut random, &orders, &accounts, &record)?;
    let witness = Rc::new(Witness {
        record: record.clone(),
        permissive: begins_permissive.into(),
        ..Witness::default()
    });
    let mut world = World {
        sim,
        random,
        orders,
        accounts,
        machines,
        witness,
        pods: Rc::default(),
    };
    if let Err(error) = world.play() {
        record.violation(error);
    }
    verdict::check_consensus(&record.servers());
    let faults = record.lock().faults;
    let servers = std::mem::take(&mut *record.servers().lock());
    Ok(Outcome {
        trace: servers.trace,
        simulated_ms: now_ms(),
        counts: vec![
            ("proxies", PLACES as u64),
            ("faults", faults),
            ("requests", world.witness.answered.get()),
            ("plain requests", world.witness.plain.get()),
            ("handshakes", world.witness.handshakes.get()),
        ],
        violations: servers.violations,
    })
}
