//! Tracks all CNI attachments of the node, in `cni/ID.json`.
//!
//! An attachment is synced to disk before ADD, and stays there until DEL has succeeded. A failed DEL blocks no pod: it is
//! retried in the background.

use super::error::CniError;
use super::plugin::Plugins;
use super::record::{Attachment, Record, public_netns};
use crate::error::FileError;
use crate::host::checkpoint;
use jiff::SignedDuration;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::RwLock;
use trireme_network::pod::POD_INTERFACE;
use trireme_network::{NetworkError, cni, namespace};
use trireme_node_lifecycle::cni::Network;
use trireme_sync::lock;

const DIRECTORY: &str = "cni";
/// DEL never succeeds for some invalid configurations.
const MAX_DELETION_TIME: SignedDuration = SignedDuration::from_hours(24);
/// How long a network namespace is kept for the retries of DEL. Some plugins need it to find their rules, but it also keeps
/// the pod's physical devices from other pods.
const MAX_NETNS_RETENTION: SignedDuration = SignedDuration::from_mins(5);

#[derive(Default)]
struct Locks(Mutex<BTreeMap<String, Weak<RwLock<()>>>>);

impl Locks {
    fn get(&self, key: &str) -> Arc<RwLock<()>> {
        let mut locks = lock(&self.0);
        locks.retain(|_, entry| entry.strong_count() > 0);
        let found = locks.get(key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key.to_owned(), Arc::downgrade(&found));
        found
    }
}

pub(crate) struct Attachments {
    directory: PathBuf,
    records: Mutex<BTreeMap<String, Record>>,
    /// True if a record was unreadable. GC would then release the addresses of a running pod.
    is_incomplete: bool,
    /// By record ID. The specification forbids concurrent operations on one container.
    record_locks: Locks,
    /// By network name. GC excludes ADD and DEL.
    network_locks: Locks,
}

impl Attachments {
    pub fn open(data: &Path) -> Attachments {
        let directory = data.join(DIRECTORY);
        let files = std::fs::read_dir(&directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let records: Vec<Option<Record>> = files
            .filter(|path| path.extension() == Some("json".as_ref()))
            .map(|path| checkpoint::read_json(&path))
            .collect();
        Attachments {
            directory,
            is_incomplete: records.iter().any(Option::is_none),
            records: Mutex::new(
                records
                    .into_iter()
                    .flatten()
                    .map(|record| (record.id.clone(), record))
                    .collect(),
            ),
            record_locks: Locks::default(),
            network_locks: Locks::default(),
        }
    }

    pub(super) fn select(&self, filter: impl Fn(&Record) -> bool) -> Vec<Record> {
        lock(&self.records)
            .values()
            .filter(|record| filter(record))
            .cloned()
            .collect()
    }

    fn get(&self, id: &str) -> Option<Record> {
        lock(&self.records).get(id).cloned()
    }

    async fn save(&self, record: &Record) -> Result<(), FileError> {
        let path = self.directory.join(format!("{}.json", record.id));
        if record.attachments.is_empty() {
            lock(&self.records).remove(&record.id);
            // A leftover file only repeats DEL.
            let _ = std::fs::remove_file(path);
            return Ok(());
        }

        lock(&self.records).insert(record.id.clone(), record.clone());
        let directory = self.directory.clone();
        let content = json!(record).to_string();
        let write = move || {
            std::fs::create_dir_all(directory)?;
            trireme_atomic_file::replace(&path, content.as_bytes())
        };
        let written = tokio::task::spawn_blocking(write)
            .await
            .unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| FileError::new(&self.directory, error))
    }

    /// Adds the networks to an empty record, and returns them with their results. If the record names a public network
    /// namespace, `netns` is mounted there. After an error, call [`Attachments::detach`].
    pub(super) async fn attach(
        &self,
        mut record: Record,
        netns: &Path,
        planned: Vec<Attachment>,
        before_secondary: &(dyn Fn() -> Result<(), NetworkError> + Sync),
    ) -> Result<Vec<Attachment>, CniError> {
        let _exclusive = self.record_locks.get(&record.id).write_owned().await;
        if let Some(earlier_attempt) = self.get(&record.id) {
            self.delete(earlier_attempt).await;
            namespace::delete(&public_netns(&record.id))?;
        }

        let first_secondary = planned
            .iter()
            .position(|attachment| attachment.interface != POD_INTERFACE);
        for (index, mut attachment) in planned.into_iter().enumerate() {
            if first_secondary == Some(index) {
                before_secondary()?;
            }

            let _shared = self
                .network_locks
                .get(&attachment.network.name)
                .read_owned()
                .await;
            record.attachments.push(attachment.clone());
            self.save(&record).await?;
            if let Some(public) = record
                .netns
                .as_ref()
                .filter(|path| !namespace::exists(path))
            {
                namespace::bind(netns, public)?;
            }

            let added = record
                .add(&mut attachment)
                .await
                .map_err(|error| error.in_network(&attachment.name));
            record.attachments[index] = attachment;
            self.save(&record).await?;
            added?;
        }
        Ok(record.attachments)
    }

    /// Returns true if plugins have been called for the pod's current network namespace.
    pub fn has_pod(&self, uid: &str) -> bool {
        lock(&self.records)
            .values()
            .any(|record| record.is_current_for(uid))
    }

    /// Calls DEL for the networks of a pod, and returns the errors.
    pub async fn detach(&self, uid: &str) -> Vec<CniError> {
        self.delete_matching(&|record| record.is_current_for(uid))
            .await
    }

    /// Schedules DEL for the networks of all other pods.
    pub fn keep_only(&self, uids: &BTreeSet<String>) {
        for record in lock(&self.records)
            .values_mut()
            .filter(|record| !uids.contains(&record.pod_uid))
        {
            record
                .deleting_since
                .get_or_insert_with(trireme_client::now);
        }
    }

    /// Calls each DEL that is scheduled or has failed, and returns the errors.
    pub async fn retry_deletions(&self) -> Vec<CniError> {
        self.delete_matching(&|record| record.deleting_since.is_some())
            .await
    }

    async fn delete_matching(&self, filter: &(dyn Fn(&Record) -> bool + Sync)) -> Vec<CniError> {
        let mut errors = Vec::new();
        for Record { id, .. } in self.select(filter) {
            let _exclusive = self.record_locks.get(&id).write_owned().await;
            if let Some(record) = self.get(&id).filter(filter) {
                errors.extend(self.delete(record).await);
            }
        }
        errors
    }

    async fn delete(&self, mut record: Record) -> Vec<CniError> {
        let now = trireme_client::now();
        let elapsed = now.duration_since(*record.deleting_since.get_or_insert(now));
        let is_last_attempt = elapsed > MAX_DELETION_TIME;

        let mut errors = Vec::new();
        for attachment in std::mem::take(&mut record.attachments).into_iter().rev() {
            let _shared = self
                .network_locks
                .get(&attachment.network.name)
                .read_owned()
                .await;
            if let Err(error) = record.delete(&attachment).await {
                errors.push(error.in_network(&attachment.name));
                if !is_last_attempt {
                    record.attachments.insert(0, attachment);
                }
            }
        }

        record.netns = None;
        let netns = public_netns(&record.id);
        let is_needed = !record.attachments.is_empty() && elapsed < MAX_NETNS_RETENTION;
        let released = match is_needed && namespace::exists(&netns) {
            true => cni::disconnect(&netns),
            false => namespace::delete(&netns),
        };
        errors.extend(released.err().map(CniError::from));
        errors.extend(self.save(&record).await.err().map(CniError::from));
        errors
    }

    /// Finds the networks of a new record that fail CHECK although nothing has changed them.
    pub(super) async fn record_first_checks(&self, id: &str) -> Result<(), CniError> {
        let _exclusive = self.record_locks.get(id).write_owned().await;
        let Some(mut record) = self.get(id) else {
            return Ok(());
        };
        for index in 0..record.attachments.len() {
            if record.check(&record.attachments[index]).await.is_err() {
                record.attachments[index].fails_check = true;
                self.save(&record).await?;
            }
        }
        Ok(())
    }

    /// Unmounts the network namespaces of all records, without calling DEL.
    pub fn release_namespaces(&self) -> Result<(), NetworkError> {
        let mut records = self.select(|_| true).into_iter();
        records.try_for_each(|record| namespace::delete(&public_netns(&record.id)))
    }

    /// Calls CHECK for the networks of a record, unless they have been deleted.
    pub(super) async fn check(&self, id: &str) -> Result<(), CniError> {
        let _exclusive = self.record_locks.get(id).write_owned().await;
        let Some(record) = self
            .get(id)
            .filter(|record| record.netns.as_deref().is_some_and(namespace::exists))
        else {
            return Ok(());
        };
        for attachment in &record.attachments {
            record
                .check(attachment)
                .await
                .map_err(|error| error.in_network(&attachment.name))?;
        }
        Ok(())
    }

    /// Calls GC for a network, unless it is busy, and logs the errors.
    pub(super) async fn collect_garbage(&self, network: &Network, plugins: Plugins<'_>) {
        if self.is_incomplete || !network.supports_gc() {
            return;
        }
        let Ok(_exclusive) = self.network_locks.get(&network.name).try_write_owned() else {
            return;
        };

        let mut valid: Vec<Value> = Vec::new();
        for record in self.select(|record| record.deleting_since.is_none()) {
            let attachments = record
                .attachments
                .iter()
                .filter(|attachment| attachment.network.name == network.name);
            valid.extend(attachments.map(
                |attachment| json!({"containerID": record.id, "ifname": attachment.interface}),
            ));
        }
        for plugin in &network.plugins {
            let mut request = network.request(plugin, &Default::default(), None);
            // The first text of version 1.1 had the second key, so plugins read either.
            for key in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
                request[key] = valid.clone().into();
            }
            if let Err(error) = plugins.run(&plugin.name, "GC", &[], &request).await {
                tracing::warn!(network = network.name, %error, "failed to collect the garbage of a network");
            }
        }
    }
}
