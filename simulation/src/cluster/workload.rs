//! Runs a controller workload of [`crate::logic`] through the real API, while leaders fail and agents restart.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::{Value, json};
use tokio::time::sleep;
use trireme_client::{Client, DeleteOptions, Error, PatchType};
use trireme_model::kinds::{self, Kind};
use trireme_model::typed::Typed;
use trireme_model::{meta, volumes};
use trireme_reference_model::cluster::World as Model;
use trireme_scenario::PlannedFault;

use super::World;
use super::mirror::Mirror;
use super::outages::{Cause, Effect};
use super::topology::{WORKLOAD_NODES, node_host};
use crate::logic::action::{CORES, UserAction, key, node_address};
use crate::logic::drive::Workload;
use crate::logic::violation::Violation;
use crate::scenarios::driver::Driver;
use crate::scenarios::{api, pods};

/// The duration of one step of a workload's pause.
const STEP: Duration = Duration::from_millis(50);
const STEPS_PER_SECOND: u64 = 20;
const SETUP_S: i64 = 15;
/// The time that a workload may need beyond its own limit, because a new leader starts its timers again.
const EXTRA_S: i64 = 180;
/// Distinguishes a repeated create from a conflict with an older object.
const ACTION_ANNOTATION: &str = "simulation.trireme.io/action";

struct User<'a> {
    world: &'a World,
    mirror: &'a RefCell<Mirror>,
    client: &'a Client,
    /// The actions that the API has rejected so far.
    pending: Vec<UserAction>,
}

pub async fn run(
    world: &World,
    mirror: &RefCell<Mirror>,
    workload: &Workload,
    driver: &Driver,
    faults: &[PlannedFault],
) -> Result<()> {
    let mut user = User {
        world,
        mirror,
        client: &driver.client,
        pending: Vec::new(),
    };
    for name in WORKLOAD_NODES.iter().take(workload.nodes as usize) {
        user.add_node(name, workload.cores).await?;
    }

    user.wait(1, 0).await?;
    mirror.borrow_mut().hide_built_in_objects();
    for object in &workload.objects {
        user.create(object.clone()).await?;
    }

    user.wait(SETUP_S, 0).await?;
    mirror.borrow_mut().invariant = Some((workload.invariant)());
    mirror.borrow_mut().check(&world.record);
    let acting = async {
        for (number, (action, pause)) in workload.actions.iter().enumerate() {
            let mut action = action.clone();
            if let UserAction::Create(object) = &mut action {
                meta::set_annotation(object, ACTION_ANNOTATION, &number.to_string());
            }
            user.attempt(action).await?;
            user.wait(pause.seconds, pause.steps).await?;
        }
        user.wait(workload.convergence_s, 0).await
    };
    futures_util::future::try_join(driver.run(world, faults), acting).await?;
    user.expect(workload, |model| (workload.final_state)(model).map(drop))
        .await?;
    for action in &workload.cleanup {
        user.attempt(action.clone()).await?;
    }

    let is_clean = |model: &Model| {
        let mut kinds = workload.cleaned_kinds.iter();
        match kinds.find(|kind| !model.all(kind).is_empty()) {
            Some(kind) => Err(Violation::RemainingObject {
                kind: kind.kind().into(),
            }),
            None => Ok(()),
        }
    };
    user.expect(workload, is_clean).await
}

/// Repeats a request until its outcome is known. Returns false if the current state does not allow it.
async fn send<T>(request: impl AsyncFn() -> Result<T, Error>) -> Result<bool> {
    loop {
        let Err(error) = request().await else {
            return Ok(true);
        };
        match error.status().map(|status| status.code) {
            Some(404) => return Ok(true),
            Some(403 | 409 | 429) => return Ok(false),
            _ if error.is_retryable() => sleep(api::POLL_INTERVAL).await,
            _ => return Err(error.into()),
        }
    }
}

impl User<'_> {
    fn read<T>(&self, read: impl FnOnce(&Model) -> T) -> T {
        read(&self.mirror.borrow().model)
    }

    fn all<T: Typed>(&self, kind: &Kind) -> Vec<T> {
        let model = &self.mirror.borrow().model;
        model.all(kind).into_iter().flat_map(api::decode).collect()
    }

    async fn expect(
        &mut self,
        workload: &Workload,
        condition: impl Fn(&Model) -> Result<(), Violation>,
    ) -> Result<()> {
        for _ in 0..EXTRA_S {
            if self.read(&condition).is_ok() {
                break;
            }
            self.wait(1, 0).await?;
        }
        if let Err(error) = self.read(condition) {
            self.world
                .record
                .violation(format_args!("{} converges: {error}", workload.name));
        }
        Ok(())
    }

    /// Waits while retrying rejected actions. The time in which a server is down or cut off does not count.
    async fn wait(&mut self, seconds: i64, steps: u64) -> Result<()> {
        let mut left = seconds.unsigned_abs() * STEPS_PER_SECOND + steps;
        while left > 0 {
            sleep(STEP).await;
            if self.world.outages.borrow().has_injected_fault() {
                continue;
            }
            left -= 1;
            if left.is_multiple_of(STEPS_PER_SECOND) {
                for action in std::mem::take(&mut self.pending) {
                    self.attempt(action).await?;
                }
                self.serve_storage().await?;
            }
        }
        Ok(())
    }

    /// Makes the writes of a CSI attacher and of the agents' volume managers.
    async fn serve_storage(&self) -> Result<()> {
        if let Some(((kind, _), object)) = self.read(Model::next_attachment_update) {
            send(|| self.client.update_status(&kind, &object)).await?;
        }
        if let Some((kind, key)) = self.read(Model::next_volume_to_remove) {
            self.patch(&kind, &key.name, &json!({"metadata": {"finalizers": null}}))
                .await?;
        }
        Ok(())
    }

    async fn attempt(&mut self, action: UserAction) -> Result<()> {
        if !self.perform(&action).await? {
            self.pending.push(action);
        }
        Ok(())
    }

    async fn perform(&self, action: &UserAction) -> Result<bool> {
        match action {
            UserAction::Create(object) => self.create(object.clone()).await,
            UserAction::Patch(kind, name, patch) => self.patch(kind, name, patch).await,
            UserAction::Delete(kind, name) => self.delete(kind, name).await,
            UserAction::RemoveNode(name) => self.delete(kinds::NODE, name).await,
            UserAction::Drain(name) => self.drain(name).await,
            UserAction::Partition(name) => self.fail_node(name, Effect::Partition),
            UserAction::PowerOff(name) => self.fail_node(name, Effect::PowerLoss),
            UserAction::Reconnect(name) => {
                self.world.outages.borrow_mut().end(Cause::Workload(name));
                self.add_node(name, CORES).await
            }
            UserAction::RecycleVolumes => self.recycle_volumes().await,
            UserAction::SetCpuUsage(app, millicores) => {
                self.world.cpu_usage.set(app, *millicores);
                Ok(true)
            }
            UserAction::Approve(name) => {
                let kind = kinds::CERTIFICATE_SIGNING_REQUEST;
                let patch =
                    json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
                let client = self.client;
                send(|| client.patch(kind, "", name, "approval", PatchType::Merge, &patch)).await
            }
        }
    }

    async fn recycle_volumes(&self) -> Result<bool> {
        let kind = kinds::PERSISTENT_VOLUME;
        let patch = json!({"spec": {"claimRef": null}});
        for volume in self.all::<PersistentVolume>(kind) {
            let phase = volume.status.unwrap_or_default().phase;
            if phase.as_deref() == Some("Released") {
                let name = volume.metadata.name.unwrap_or_default();
                self.patch(kind, &name, &patch).await?;
            }
        }
        Ok(true)
    }

    fn fail_node(&self, name: &'static str, effect: Effect) -> Result<bool> {
        let mut outages = self.world.outages.borrow_mut();
        outages.start(Cause::Workload(name), effect, vec![node_host(name)]);
        self.mirror.borrow_mut().model.alive.remove(name);
        Ok(true)
    }

    async fn add_node(&self, name: &str, cores: &str) -> Result<bool> {
        self.mirror.borrow_mut().model.alive.insert(name.into());
        let addresses = json!([{"type": "InternalIP", "address": node_address(name)}]);
        let resources = json!({"cpu": cores, "memory": "16Gi", "pods": "110"});
        self.create(json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}, "annotations": {volumes::DIRECTORY: "/volumes"}},
            "status": {"capacity": resources, "allocatable": resources, "addresses": addresses},
        })).await
    }

    async fn create(&self, mut object: Value) -> Result<bool> {
        let kind = api::kind_of(&object)?;
        if !kind.is_namespaced() {
            meta::clear_namespace(&mut object);
        }
        if kind == *kinds::CERTIFICATE_SIGNING_REQUEST {
            let request = rcgen::CertificateParams::default().serialize_request(
                &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
            )?;
            object["spec"]["request"] = json!(k8s_openapi::ByteString(request.pem()?.into_bytes()));
        }
        // Admission accepts a priority only with its class.
        if let Some(value) = object["spec"]["priority"].as_i64() {
            let name = format!("priority-{value}");
            let class = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}, "value": value});
            send(|| self.client.create(kinds::PRIORITY_CLASS, "", &class)).await?;
            object["spec"]["priorityClassName"] = name.into();
        }
        let is_same = |other: &Value| {
            meta::name(other) == meta::name(&object)
                && meta::annotation(other, ACTION_ANNOTATION)
                    == meta::annotation(&object, ACTION_ANNOTATION)
        };
        let is_created =
            send(|| self.client.create(&kind, meta::namespace(&object), &object)).await?;
        Ok(is_created || self.read(|model| model.all(&kind).into_iter().any(is_same)))
    }

    async fn patch(&self, kind: &Kind, name: &str, patch: &Value) -> Result<bool> {
        let key = key(kind, name);
        let client = self.client;
        send(|| client.patch(kind, &key.namespace, &key.name, "", PatchType::Merge, patch)).await
    }

    async fn delete(&self, kind: &Kind, name: &str) -> Result<bool> {
        // As with kubectl. By default, the API orphans the pods of a ReplicationController.
        let options = DeleteOptions {
            propagation_policy: "Background".into(),
            ..Default::default()
        };
        let key = key(kind, name);
        let client = self.client;
        send(|| client.delete(kind, &key.namespace, &key.name, &options)).await
    }

    async fn drain(&self, node: &str) -> Result<bool> {
        let mut is_empty = self
            .patch(kinds::NODE, node, &json!({"spec": {"unschedulable": true}}))
            .await?;
        let mut remaining: Vec<Pod> = self.all(kinds::POD);
        remaining.retain(|pod| pods::node(pod) == Some(node) && !pods::is_terminating(pod));
        for pod in &remaining {
            let namespace = pods::namespace(pod);
            let name = pods::name(pod);
            let eviction =
                json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
            let client = self.client;
            let evict =
                || client.create_subresource(kinds::POD, namespace, name, "eviction", &eviction);
            is_empty &= send(evict).await?;
        }
        Ok(is_empty)
    }
}
