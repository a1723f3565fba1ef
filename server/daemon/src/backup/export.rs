//! Reads the store of a stopped server, or one that was set aside, even if it is damaged.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use trireme_identity::KeyMaterial;
use trireme_raft::salvage::{Loss, Salvaged, salvage};
use trireme_state::View;

use crate::replication::set_aside::{self, SetAsideStore};
use crate::security::secrets::find_root_key;
use crate::security::secrets::root::{self, Root};
use crate::storage::directory::{Directory, IDENTITY};

/// The store keys of the current versions of Kubernetes objects. See [`trireme_state::layout`].
const OBJECT_KEYS: std::ops::Range<&[u8]> = b"l"..b"m";
/// The store keys of the etcd key space.
const ETCD_KEYS: std::ops::Range<&[u8]> = b"e"..b"f";

/// A summary of the readable part of a store.
#[derive(Debug)]
pub struct StoreReport {
    pub revision: u64,
    /// The number of keys of the Kubernetes API. Most are objects.
    pub objects: usize,
    /// Descriptions of what could not be read. It is empty if the data is complete.
    pub losses: Vec<String>,
}

/// The readable part of a store.
pub struct ReadableStore {
    salvaged: Salvaged,
    /// The directory with the identity and the keys of the store's server.
    keys: Directory,
    set_aside: Option<SetAsideStore>,
}

impl ReadableStore {
    /// Reads the current store in the data directory `data`, or the one that was set aside with `number`. `scratch` is
    /// an empty directory with room for a copy of the store.
    pub fn open(data: &Path, number: Option<u64>, scratch: &Path) -> Result<ReadableStore> {
        let directory = Directory::at(data);
        let set_aside = number.map(|number| find(data, number)).transpose()?;
        let (path, keys) = match &set_aside {
            Some(store) => (store.path.clone(), store.keys.clone()),
            None => (directory.store(), directory),
        };
        ensure!(
            path.join("db").exists(),
            "{} contains no store; `trireme store list` shows the stores that were set aside",
            path.display()
        );

        let salvaged = salvage(&path, scratch);
        Ok(ReadableStore {
            salvaged: salvaged.with_context(|| format!("failed to read {}", path.display()))?,
            keys,
            set_aside,
        })
    }

    pub fn report(&self) -> Result<StoreReport> {
        let (revision, objects) = self.read(|view| {
            let objects = view.scan(OBJECT_KEYS.start, OBJECT_KEYS.end).count();
            Ok((trireme_state::meta(view)?.revision, objects))
        })?;
        Ok(StoreReport {
            revision,
            objects,
            losses: self.salvaged.losses.iter().filter_map(describe).collect(),
        })
    }

    /// Writes the readable part as a backup, which includes the key that decrypts its Secrets.
    pub fn write_backup(&self, out: &mut dyn Write) -> Result<()> {
        let identity = self.keys.identity_or_copy().ok().flatten();
        let identity = identity.with_context(|| {
            let path = self.keys.path(IDENTITY);
            format!(
                "a backup needs the CIDRs in {}, which is missing or damaged",
                path.display()
            )
        })?;
        let root = Root::of(&self.root_key()?);
        self.read(|view| Ok(crate::backup::write_view(view, &identity, &root, "", out)?))?;
        Ok(())
    }

    /// Returns the root key of the store's server. Fails if it does not decrypt the store's Secrets.
    pub(crate) fn root_key(&self) -> Result<KeyMaterial> {
        let roots = root::of(&self.keys)?;
        self.read(|view| find_root_key(view, &roots))
    }

    /// Records that the backup has been saved, which ends the warning in `trireme status`.
    pub fn record_export(self) -> Result<()> {
        if let Some(mut store) = self.set_aside.filter(|store| store.record.needs_export) {
            store.record.needs_export = false;
            store.save_record()?;
        }
        Ok(())
    }

    /// Returns the number of log entries that the store had not applied.
    pub(crate) fn unapplied(&self) -> u64 {
        self.salvaged.unapplied
    }

    pub(crate) fn read<T>(&self, mut read: impl FnMut(&dyn View) -> Result<T>) -> Result<T> {
        let mut result = None;
        self.salvaged
            .with_state(&mut |view| result = Some(read(view)));
        result.context("failed to read the salvaged data")?
    }
}

fn find(data: &Path, number: u64) -> Result<SetAsideStore> {
    let mut stores = set_aside::list(data)?.into_iter();
    stores.find(|store| store.number == number).with_context(|| {
        format!("no store with the number {number} was set aside; `trireme store list` shows the numbers")
    })
}

/// Describes a loss to the operator. Returns `None` if it affects only history, which a restore discards anyway.
fn describe(loss: &Loss) -> Option<String> {
    match loss {
        Loss::Gap { after, before } => {
            let overlaps = |keys: &std::ops::Range<&[u8]>| {
                after.as_deref().is_none_or(|after| after < keys.end)
                    && before.as_deref().is_none_or(|before| before > keys.start)
            };
            let name = |key: &Option<Bytes>, default: &str| {
                let name = key.as_deref().and_then(name_of);
                name.unwrap_or_else(|| default.to_owned())
            };
            (overlaps(&OBJECT_KEYS) || overlaps(&ETCD_KEYS)).then(|| {
                let after = name(after, "the first key");
                let before = name(before, "the last key");
                format!("keys between {after} and {before} may be missing")
            })
        }
        Loss::Outdated(key) => Some(format!("{} may be outdated or deleted", name_of(key)?)),
        Loss::RecentWrites(reason) => Some(format!("the latest writes may be missing: {reason}")),
        Loss::Unverified(reason) => Some(format!(
            "any key may be missing, outdated or deleted, because the list of files had to be rebuilt: {reason}"
        )),
    }
}

/// Returns the name of an object or an etcd record, or `None` for any other store key.
fn name_of(key: &[u8]) -> Option<String> {
    if let Some(object) = key.strip_prefix(OBJECT_KEYS.start) {
        return Some(object.escape_ascii().to_string());
    }
    let record = key.strip_prefix(ETCD_KEYS.start)?;
    Some(match record.strip_prefix(b"lk") {
        Some(key) => format!("etcd key {}", key.escape_ascii()),
        None => format!("etcd record {}", record.escape_ascii()),
    })
}
