//! Watches admission webhook configurations, policies and bindings, and publishes the active set.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use trireme_model::kinds::{
    Kind, MUTATING_ADMISSION_POLICY, MUTATING_ADMISSION_POLICY_BINDING,
    MUTATING_WEBHOOK_CONFIGURATION, VALIDATING_ADMISSION_POLICY,
    VALIDATING_ADMISSION_POLICY_BINDING, VALIDATING_WEBHOOK_CONFIGURATION,
};
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_rules::admission::{Constraints, Mutating, Validating, fails_closed};
use trireme_state::{Event, EventKind, KeyValue, Revision};

use super::webhook::Webhook;
use crate::storage::store::{self, Freshness, Store};

/// Storage key prefix of webhook configurations, policies and bindings.
const PREFIX: &str = "/registry/admissionregistration.k8s.io/";
/// Maximum time that a write to a webhook configuration, admission policy or binding waits until this server enforces
/// the change. The wait is normally short, because the server's in-memory configuration lags behind the store by at
/// most one watch event.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// A parsed MutatingAdmissionPolicy or ValidatingAdmissionPolicy. The type parameter `Rules` holds the policy's
/// mutations or validations, respectively.
pub(super) struct Policy<Rules> {
    pub name: String,
    pub fail_closed: bool,
    pub constraints: Constraints,
    /// The `apiVersion` and `kind` of the policy's parameters. Null if it has none.
    pub param_kind: Value,
    pub rules: Rules,
}

/// A policy binding, which selects the resources to which a policy applies.
pub(super) struct Binding {
    pub name: String,
    pub constraints: Constraints,
    pub param_ref: Value,
    /// The `validationActions` for a failed validation: `Deny`, `Warn` or `Audit`.
    pub actions: Vec<String>,
}

/// An admission policy together with the bindings that refer to it. There is always at least one binding.
pub(super) struct BoundPolicy<Rules> {
    pub policy: Arc<Policy<Rules>>,
    pub bindings: Vec<Arc<Binding>>,
}

/// All active admission webhooks and policies, sorted by name.
#[derive(Default)]
pub(super) struct Table {
    /// Mutating admission webhooks.
    pub mutating_webhooks: Vec<Arc<Webhook>>,
    /// Validating admission webhooks.
    pub validating_webhooks: Vec<Arc<Webhook>>,
    pub mutating_policies: Vec<BoundPolicy<Mutating>>,
    pub validating_policies: Vec<BoundPolicy<Validating>>,
}

/// One parsed admissionregistration.k8s.io object.
enum Entry {
    MutatingWebhooks(Vec<Arc<Webhook>>),
    ValidatingWebhooks(Vec<Arc<Webhook>>),
    MutatingPolicy(Arc<Policy<Mutating>>),
    ValidatingPolicy(Arc<Policy<Validating>>),
    /// A binding, with the kind and name of the policy that it refers to.
    Binding(&'static Kind, String, Arc<Binding>),
}

fn policy<Rules>(object: &Value, rules: Rules) -> Arc<Policy<Rules>> {
    let spec = &object["spec"];
    Arc::new(Policy {
        name: meta::name(object).to_owned(),
        fail_closed: fails_closed(spec),
        constraints: Constraints::for_policy(&spec["matchConstraints"]),
        param_kind: spec["paramKind"].clone(),
        rules,
    })
}

fn binding(policy_kind: &'static Kind, object: &Value) -> Entry {
    let spec = &object["spec"];
    let actions = spec["validationActions"].as_array().into_iter().flatten();
    let binding = Binding {
        name: meta::name(object).to_owned(),
        constraints: Constraints::for_policy(&spec["matchResources"]),
        param_ref: spec["paramRef"].clone(),
        actions: actions
            .filter_map(|action| action.as_str().map(str::to_owned))
            .collect(),
    };
    let policy = spec["policyName"].as_str().unwrap_or_default();
    Entry::Binding(policy_kind, policy.to_owned(), Arc::new(binding))
}

impl Entry {
    fn read(kv: &KeyValue) -> Option<Entry> {
        let object: Value = serde_json::from_slice(&kv.value)
            .inspect_err(|error| tracing::warn!(%error, "failed to parse a stored admission configuration as JSON"))
            .ok()?;
        let is = |kind: &Kind| kv.key.starts_with(kind.prefix(None).as_bytes());
        let webhooks = || {
            let all = object["webhooks"].as_array().into_iter().flatten();
            all.map(|webhook| Arc::new(Webhook::read(webhook)))
                .collect::<Vec<_>>()
        };
        let spec = &object["spec"];
        Some(if is(MUTATING_WEBHOOK_CONFIGURATION) {
            Entry::MutatingWebhooks(webhooks())
        } else if is(VALIDATING_WEBHOOK_CONFIGURATION) {
            Entry::ValidatingWebhooks(webhooks())
        } else if is(MUTATING_ADMISSION_POLICY) {
            Entry::MutatingPolicy(policy(&object, Mutating::compile(spec)))
        } else if is(VALIDATING_ADMISSION_POLICY) {
            Entry::ValidatingPolicy(policy(&object, Validating::compile(spec)))
        } else if is(MUTATING_ADMISSION_POLICY_BINDING) {
            binding(MUTATING_ADMISSION_POLICY, &object)
        } else if is(VALIDATING_ADMISSION_POLICY_BINDING) {
            binding(VALIDATING_ADMISSION_POLICY, &object)
        } else {
            return None;
        })
    }
}

type Entries = BTreeMap<Bytes, (Revision, Option<Entry>)>;

impl Table {
    fn of(entries: &Entries) -> Table {
        let mut table = Table::default();
        let all = || entries.values().filter_map(|(_, entry)| entry.as_ref());
        for entry in all() {
            match entry {
                Entry::MutatingWebhooks(webhooks) => {
                    table.mutating_webhooks.extend(webhooks.iter().cloned())
                }
                Entry::ValidatingWebhooks(webhooks) => {
                    table.validating_webhooks.extend(webhooks.iter().cloned())
                }
                Entry::MutatingPolicy(policy) => {
                    table.mutating_policies.push(BoundPolicy::new(policy))
                }
                Entry::ValidatingPolicy(policy) => {
                    table.validating_policies.push(BoundPolicy::new(policy))
                }
                Entry::Binding(..) => {}
            }
        }

        for entry in all() {
            let Entry::Binding(policy_kind, policy, binding) = entry else {
                continue;
            };
            match **policy_kind == *MUTATING_ADMISSION_POLICY {
                true => bind(&mut table.mutating_policies, policy, binding),
                false => bind(&mut table.validating_policies, policy, binding),
            }
        }

        table
            .mutating_policies
            .retain(|bound| !bound.bindings.is_empty());
        table
            .validating_policies
            .retain(|bound| !bound.bindings.is_empty());
        table
    }
}

impl<Rules> BoundPolicy<Rules> {
    fn new(policy: &Arc<Policy<Rules>>) -> BoundPolicy<Rules> {
        BoundPolicy {
            policy: policy.clone(),
            bindings: Vec::new(),
        }
    }
}

fn bind<Rules>(all: &mut [BoundPolicy<Rules>], policy: &str, binding: &Arc<Binding>) {
    let found = all.iter_mut().find(|bound| bound.policy.name == policy);
    if let Some(bound) = found {
        bound.bindings.push(binding.clone());
    }
}

type Published = (Arc<Table>, Revision);

pub(crate) struct DynamicConfig {
    store: Store,
    published: watch::Receiver<Published>,
    /// True once this server has caught up with the cluster's admission configuration at least once since it started.
    synced: AtomicBool,
    _watcher: AbortOnDropHandle<()>,
}

impl DynamicConfig {
    /// Loads the configuration from the local replica and starts watching it.
    pub fn start(store: Store) -> DynamicConfig {
        let (sender, published) = watch::channel(Published::default());
        let watcher = ConfigWatcher {
            entries: Entries::new(),
            sender,
        };
        DynamicConfig {
            _watcher: store::spawn_watch_cache(store.clone(), PREFIX.to_owned(), watcher),
            store,
            published,
            synced: AtomicBool::new(false),
        }
    }

    pub(super) fn table(&self) -> Arc<Table> {
        self.published.borrow().0.clone()
    }

    /// Catches up with the cluster's admission configuration before this server handles its first write. Otherwise, a
    /// server that was offline could admit requests that the current configuration rejects.
    pub async fn initial_sync(&self) -> Result<(), Status> {
        if self.synced.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.store.ensure_fresh(Freshness::Linearizable).await?;
        let (kvs, _) = self.store.read_prefix(PREFIX)?;
        if let Some(newest) = kvs.iter().map(|kv| kv.mod_revision).max() {
            self.wait_for_revision(newest).await;
        }
        self.synced.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Waits until this server enforces the admission webhooks and policies that were stored at `revision`. Logs a
    /// warning and returns after `SYNC_TIMEOUT`.
    pub async fn wait_for_revision(&self, revision: Revision) {
        let mut published = self.published.clone();
        let synced = published.wait_for(|(_, table_revision)| *table_revision >= revision);
        if tokio::time::timeout(SYNC_TIMEOUT, synced).await.is_err() {
            tracing::warn!(
                revision,
                "timed out waiting for an admission configuration change to take effect"
            );
        }
    }
}

struct ConfigWatcher {
    entries: Entries,
    sender: watch::Sender<Published>,
}

impl ConfigWatcher {
    fn put(&mut self, kv: &KeyValue) {
        let existing = self.entries.get(&kv.key);
        if existing.is_none_or(|(revision, _)| *revision != kv.mod_revision) {
            let entry = (kv.mod_revision, Entry::read(kv));
            self.entries.insert(kv.key.clone(), entry);
        }
    }

    fn publish(&self, revision: Revision) {
        let table = Arc::new(Table::of(&self.entries));
        self.sender.send_replace((table, revision));
    }
}

impl store::WatchCache for ConfigWatcher {
    const DESCRIPTION: &'static str = "admission webhooks and policies";
    /// Even a small policy can have CEL expressions that are expensive to compile.
    const OFFLOAD_BYTES: usize = 1;

    /// Reloads all admission webhook configurations, policies and bindings from the store. Unchanged objects keep their
    /// runtime state, such as whether a webhook is failing.
    fn reload(&mut self, store: &Store) -> Result<Revision, Status> {
        let (kvs, revision) = store.read_prefix(PREFIX)?;
        self.entries
            .retain(|key, _| kvs.iter().any(|kv| kv.key == *key));
        for kv in &kvs {
            self.put(kv);
        }
        self.publish(revision);
        Ok(revision)
    }

    fn apply_events(
        &mut self,
        _: &Store,
        events: &[Arc<Event>],
        revision: Revision,
    ) -> Result<(), Status> {
        for event in events {
            match event.kind {
                EventKind::Put => self.put(&event.kv),
                EventKind::Delete => {
                    self.entries.remove(&event.kv.key);
                }
            }
        }
        if !events.is_empty() {
            self.publish(revision);
        }
        Ok(())
    }
}
