//! Concurrent writers that create, change and delete random objects. A failed write is not repeated.

mod objects;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use trireme_client::{Client, DeleteOptions, Error, PatchType};
use trireme_model::kinds::{
    ENDPOINT_SLICE, Kind, NAMESPACE, NETWORK_POLICY, NODE, POD, SERVICE, SERVICE_CIDR,
};
use trireme_model::meta;

use super::World;
use crate::scenarios::api;
pub use objects::{
    CLOSED_PORT, EXTERNAL_ADDRESS, Number, POD_PORTS, marker_port, number_of, pod_address,
};

/// With this few pods, a node often loses its last pod in a namespace and unsubscribes from it.
const MAX_PODS: usize = 15;
/// The range of a run's limit on policies. With a low limit, there are times at which the publisher needs no pods.
const MAX_POLICIES: Range<usize> = 2..10;
/// A writer pauses for up to this multiple of the plan's think time, because one action can cause five writes.
const THINK_FACTOR: u64 = 10;
const BURST_PROBABILITY: f64 = 0.05;
/// The number of concurrent actions in a burst.
const BURST_SIZE: Range<u64> = 4..12;
/// The share of the writes to Nodes, Services and EndpointSlices that are deletions.
const DELETE_PROBABILITY: f64 = 0.25;

#[derive(Clone, Copy)]
enum Action {
    WriteNode,
    WriteService,
    WriteSlice,
    RelabelNamespace,
    CreatePolicyAndPod,
    ChangePolicy,
    CreatePod,
    RelabelPod,
}

const ACTION_WEIGHTS: [(Action, u32); 8] = [
    (Action::WriteNode, 2),
    (Action::WriteService, 2),
    (Action::WriteSlice, 4),
    (Action::RelabelNamespace, 1),
    (Action::CreatePolicyAndPod, 3),
    (Action::ChangePolicy, 1),
    (Action::CreatePod, 1),
    (Action::RelabelPod, 2),
];

/// A pod or a policy whose creation has ended, with any outcome.
#[derive(Clone)]
struct Created {
    number: Number,
    object: Value,
}

pub struct Workload<'a> {
    world: &'a World,
    client: &'a Client,
    max_policies: usize,
    last_number: Cell<Number>,
    pods: RefCell<Vec<Created>>,
    policies: RefCell<Vec<Created>>,
}

impl<'a> Workload<'a> {
    /// Waits until the leader has created its bootstrap objects, and creates the namespaces.
    pub async fn start(
        world: &'a World,
        client: &'a Client,
        random: &mut ChaCha8Rng,
    ) -> Result<Workload<'a>> {
        // The default ServiceCIDR is the last of them.
        while client.get(SERVICE_CIDR, "", "kubernetes").await.is_err() {
            tokio::time::sleep(api::POLL_INTERVAL).await;
        }

        let workload = Workload {
            world,
            client,
            max_policies: random.random_range(MAX_POLICIES),
            last_number: Cell::new(0),
            pods: RefCell::default(),
            policies: RefCell::default(),
        };
        for name in objects::NAMESPACES {
            let namespace = objects::namespace(name, random);
            api::retry(|| workload.patch_or_create(NAMESPACE, &namespace))
                .await
                .context("failed to create a namespace")?;
        }
        Ok(workload)
    }

    /// Returns the highest number of any pod or policy.
    pub fn last_number(&self) -> Number {
        self.last_number.get()
    }

    fn next_number(&self) -> Number {
        self.last_number.set(self.last_number() + 1);
        self.last_number()
    }

    /// Writes until the faults have healed.
    pub async fn run_writer(&self, think_ms: u64, seed: u64) {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        while !self.world.is_healed.get() {
            let actions = match random.random_bool(BURST_PROBABILITY) {
                true => random.random_range(BURST_SIZE),
                false => 1,
            };
            join_all((0..actions).map(|_| self.act(random.random()))).await;

            let pause_ms = random.random_range(1..=THINK_FACTOR * think_ms);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    async fn act(&self, seed: u64) {
        let random = &mut ChaCha8Rng::seed_from_u64(seed);
        let namespace = objects::pick(&objects::NAMESPACES, random);
        let chosen = ACTION_WEIGHTS.choose_weighted(random, |(_, weight)| *weight);
        match chosen.map_or(Action::CreatePod, |(action, _)| *action) {
            Action::WriteNode => {
                self.put_or_delete(NODE, objects::node(random), random)
                    .await
            }
            Action::WriteService => {
                let service = objects::service(namespace, random);
                self.put_or_delete(SERVICE, service, random).await;
            }
            Action::WriteSlice => {
                let slice = objects::endpoint_slice(namespace, random);
                self.put_or_delete(ENDPOINT_SLICE, slice, random).await;
            }
            Action::RelabelNamespace => {
                self.put(NAMESPACE, &objects::namespace(namespace, random))
                    .await;
            }
            Action::CreatePolicyAndPod => {
                self.delete_excess(random).await;
                let labels = objects::pod_labels(random);
                self.create_policy(namespace, &labels, random).await;
                self.create_pod(namespace, &labels, random).await;
            }
            Action::ChangePolicy => self.change_policy(random).await,
            Action::CreatePod => {
                self.delete_excess(random).await;
                let labels = objects::pod_labels(random);
                self.create_pod(namespace, &labels, random).await;
            }
            Action::RelabelPod => self.relabel_pod(random).await,
        }
    }

    /// Deletes random pods and policies until their numbers are within the limits.
    async fn delete_excess(&self, random: &mut ChaCha8Rng) {
        while let Some(pod) = take_excess(&self.pods, MAX_PODS, random) {
            self.delete(POD, &pod.object).await;
        }
        while let Some(policy) = take_excess(&self.policies, self.max_policies, random) {
            self.world
                .expectations
                .borrow_mut()
                .before_policy_change(policy.number);
            self.delete(NETWORK_POLICY, &policy.object).await;
        }
    }

    /// Creates a policy that selects the pods with these labels.
    async fn create_policy(&self, namespace: &str, labels: &Value, random: &mut ChaCha8Rng) {
        let number = self.next_number();
        let object = objects::policy(namespace, number, labels, random);
        let creation = self.client.create(NETWORK_POLICY, namespace, &object);
        if self.send("create", &object, creation).await {
            let mut expectations = self.world.expectations.borrow_mut();
            expectations.after_policy_creation(number, object.clone());
        }
        self.policies.borrow_mut().push(Created { number, object });
    }

    async fn change_policy(&self, random: &mut ChaCha8Rng) {
        let Some(Created { number, object }) = self.policies.borrow().choose(random).cloned()
        else {
            return;
        };
        let labels = objects::pod_labels(random);
        let changed = objects::policy(meta::namespace(&object), number, &labels, random);
        self.world
            .expectations
            .borrow_mut()
            .before_policy_change(number);
        let patch = self.patch(NETWORK_POLICY, &object, &changed);
        self.send("patch", &object, patch).await;
    }

    async fn create_pod(&self, namespace: &str, labels: &Value, random: &mut ChaCha8Rng) {
        let number = self.next_number();
        let object = objects::pod(namespace, number, labels, random);
        self.world
            .expectations
            .borrow_mut()
            .before_pod_creation(number, &object);
        let creation = self.client.create(POD, namespace, &object);
        self.send("create", &object, creation).await;
        self.pods.borrow_mut().push(Created { number, object });
    }

    async fn relabel_pod(&self, random: &mut ChaCha8Rng) {
        let Some(Created { number, object }) = self.pods.borrow().choose(random).cloned() else {
            return;
        };
        let labels = json!({"metadata": {"labels": objects::pod_labels(random)}});
        self.world
            .expectations
            .borrow_mut()
            .before_pod_relabeling(number);
        self.send("patch", &object, self.patch(POD, &object, &labels))
            .await;
    }

    async fn put_or_delete(&self, kind: &Kind, object: Value, random: &mut ChaCha8Rng) {
        match random.random_bool(DELETE_PROBABILITY) {
            true => self.delete(kind, &object).await,
            false => self.put(kind, &object).await,
        }
    }

    async fn put(&self, kind: &Kind, object: &Value) {
        self.send("put", object, self.patch_or_create(kind, object))
            .await;
    }

    async fn delete(&self, kind: &Kind, object: &Value) {
        let options = DeleteOptions {
            grace_period_seconds: Some(0),
            ..DeleteOptions::default()
        };
        let namespace = meta::namespace(object);
        let deletion = self
            .client
            .delete(kind, namespace, meta::name(object), &options);
        self.send("delete", object, deletion).await;
    }

    async fn patch_or_create(&self, kind: &Kind, object: &Value) -> Result<Value, Error> {
        match self.patch(kind, object, object).await {
            Err(error) if error.is_not_found() => {
                self.client
                    .create(kind, meta::namespace(object), object)
                    .await
            }
            result => result,
        }
    }

    async fn patch(&self, kind: &Kind, object: &Value, patch: &Value) -> Result<Value, Error> {
        let namespace = meta::namespace(object);
        let name = meta::name(object);
        self.client
            .patch(kind, namespace, name, "", PatchType::Merge, patch)
            .await
    }

    /// Sends a write and records its outcome. Returns true if it was acknowledged.
    async fn send<T>(
        &self,
        verb: &str,
        object: &Value,
        request: impl Future<Output = Result<T, Error>>,
    ) -> bool {
        let record = &self.world.record;
        let write = format!("{verb} {}/{}", meta::namespace(object), meta::name(object));
        record.note("client", &write);

        let result = request.await;
        match &result {
            Ok(_) => {
                record.recorded().writes += 1;
                record.note("client", format_args!("{write} is acknowledged"));
            }
            // Otherwise a kind could drop out of the workload unnoticed.
            Err(error) if error.is_invalid() || error.is_forbidden() => {
                record.violation(format_args!("the workload is valid: {write}: {error}"));
            }
            Err(error) => record.note("client", format_args!("{write} failed: {error}")),
        }
        result.is_ok()
    }
}

/// Removes a random object if there are more than `limit`.
fn take_excess(
    objects: &RefCell<Vec<Created>>,
    limit: usize,
    random: &mut ChaCha8Rng,
) -> Option<Created> {
    let mut objects = objects.borrow_mut();
    let count = objects.len();
    (count > limit).then(|| objects.swap_remove(random.random_range(0..count)))
}
