//! A stream's subscription to one resource type: what the client requested, what it has, and what remains to be sent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trireme_proxy_xds::Kind;
use twox_hash::XxHash64;

use crate::source::{Resource, Resources, View};

/// Maximum number of names that a client may subscribe to per type. A proxy subscribes to about one name per cluster,
/// so 65,536 is far more than a real mesh needs. The limit bounds a stream's state to a few MB.
pub(crate) const MAX_NAMES: usize = 65_536;
/// Maximum stored length of a NACK message, enough for the resource, the field and the reason.
const MAX_NACK_BYTES: usize = 2048;

/// A response that the client has not yet ACKed or NACKed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    pub nonce: u64,
    digest: u64,
    /// True if the response contains a resource that is new to the client.
    pub adds: bool,
}

/// What the server knows about the xDS client's copy of one resource: either the version that the client has, or that
/// it was told that the resource does not exist.
#[derive(Clone, Debug)]
enum ClientResource {
    /// The client has the resource, and the first field is its version. The second field holds the resource itself, but
    /// only if it is an Envoy cluster that was sent on this stream.
    Present(u64, Option<Arc<Resource>>),
    /// The client has been notified that the resource does not exist.
    Absent,
}

/// The differences between the resources of one xDS type that the client has and those that it should have. The next
/// response is built from them.
#[derive(Debug, Default)]
pub(crate) struct Change {
    /// New or modified resources, sorted by name.
    pub changed: Vec<Arc<Resource>>,
    /// Resources that were deleted, or that were requested but do not exist.
    pub removed: Vec<Arc<str>>,
    /// Names of Envoy clusters that no longer exist, but that are not removed from the client yet because its listeners
    /// or routes may still refer to them.
    pub withdrawn: Vec<Arc<str>>,
}

impl Change {
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.removed.is_empty()
    }
}

/// Identifies the desired configuration as it was when it was last compared with the client's resources. The next
/// comparison uses it to skip resources that have not changed since.
#[derive(Clone)]
enum LastCompared {
    All(Arc<Resources>),
    Generation(u64),
}

/// One stream's subscription to one resource type.
pub(crate) struct Subscription {
    kind: Kind,
    pub requested: bool,
    pub wildcard: bool,
    /// True once the client has subscribed to any resource by name. From then on, an empty list of names subscribes to
    /// nothing, and is no longer treated as a wildcard subscription.
    has_named_resources: bool,
    names: BTreeSet<Arc<str>>,
    client_resources: BTreeMap<Arc<str>, ClientResource>,
    /// The names of the resources that must be sent even if the client already has them. A name is added when the
    /// client requests the resource. The name of a cluster's EDS resource is also added when that cluster changes.
    due: BTreeSet<Arc<str>>,
    /// True if a response must be sent even if it is empty.
    pub response_due: bool,
    pub in_flight: Option<InFlight>,
    /// The sum of the digests of the client's resources, used as the version of the whole set.
    digest: u64,
    /// Names in the in-flight response.
    sent_names: Vec<Arc<str>>,
    acknowledged: Option<u64>,
    /// Names of resources that were in NACKed responses and have not been accepted since. The client still uses its
    /// previous version of each of these resources.
    rejected: BTreeSet<Arc<str>>,
    /// The error message of the client's latest NACK. It is cleared once `rejected` is empty.
    nack: Option<String>,
    last_compared: Option<LastCompared>,
    /// True if the client has changed its subscription, so that the next response must check all subscribed resources
    /// and not only those that have changed.
    stale: bool,
    /// True if some deleted Envoy clusters have not been removed from the client yet, because its listeners or routes
    /// may still refer to them.
    has_deferred_removals: bool,
    /// The number of resources that the client has.
    count: usize,
}

impl Subscription {
    pub fn new(kind: Kind) -> Subscription {
        Subscription {
            kind,
            requested: false,
            wildcard: false,
            has_named_resources: false,
            names: BTreeSet::new(),
            client_resources: BTreeMap::new(),
            due: BTreeSet::new(),
            response_due: false,
            in_flight: None,
            digest: 0,
            sent_names: Vec::new(),
            acknowledged: None,
            rejected: BTreeSet::new(),
            nack: None,
            last_compared: None,
            stale: false,
            has_deferred_removals: false,
            count: 0,
        }
    }

    /// Replaces the subscription with the names from a state-of-the-world request.
    pub fn set_names(&mut self, names: &[String]) {
        let first = !self.requested;
        self.requested = true;
        let explicit = names.iter().any(|name| name == "*");
        // For clusters and listeners, xDS treats an empty list as a wildcard subscription (the legacy wildcard), until
        // the client has subscribed to a resource by name.
        let wildcard =
            explicit || names.is_empty() && !self.has_named_resources && self.kind.is_complete();
        self.has_named_resources |= !names.is_empty();
        let names: BTreeSet<Arc<str>> = names
            .iter()
            .filter(|name| *name != "*")
            .map(|name| name.as_str().into())
            .collect();
        let added =
            wildcard && !self.wildcard || names.iter().any(|name| !self.names.contains(name));
        self.stale |= added || wildcard != self.wildcard || names.len() != self.names.len();
        self.wildcard = wildcard;
        self.names = names;
        if self.stale {
            self.drop_unsubscribed();
        }
        // For clusters and listeners, send a response even if it is empty. The client learns that a requested resource
        // does not exist only by receiving a response without that resource.
        self.response_due |= self.kind.is_complete() && (first || added);
    }

    /// Applies the subscription changes of a delta request.
    pub fn change_names(&mut self, subscribe: &[String], unsubscribe: &[String]) {
        if !self.requested && subscribe.is_empty() && self.kind.is_complete() {
            self.wildcard = true;
        }
        self.response_due |= !self.requested && self.kind.is_complete();
        self.requested = true;
        for name in subscribe {
            if name == "*" {
                self.stale |= !self.wildcard;
                self.wildcard = true;
                continue;
            }
            self.has_named_resources = true;
            let name: Arc<str> = name.as_str().into();
            // If the client subscribes to a name again, the protocol requires the resource to be resent.
            self.due.insert(name.clone());
            self.names.insert(name);
        }

        for name in unsubscribe {
            if name == "*" {
                self.stale |= self.wildcard;
                self.wildcard = false;
                self.drop_unsubscribed();
                continue;
            }
            self.names.remove(name.as_str());
            let tracked = self.untrack(name);
            if self.wildcard && tracked {
                // The client unsubscribed from this name but still has a wildcard subscription, which covers the name.
                // It must therefore be sent either the resource again or its removal.
                self.due.insert(name.as_str().into());
            } else {
                self.due.remove(name.as_str());
            }
        }
    }

    /// Records the resource versions that the client has from an earlier stream (delta only).
    pub fn resume<'a>(&mut self, versions: impl IntoIterator<Item = (&'a String, &'a String)>) {
        // Insert in sorted order for better locality in the B-trees.
        let mut versions: Vec<_> = versions.into_iter().collect();
        versions.sort_unstable_by_key(|(name, _)| *name);
        for (name, version) in versions {
            // A version that is not a hexadecimal digest never matches one of this server's versions, so the resource
            // is resent.
            let version = u64::from_str_radix(version, 16).unwrap_or(0);
            let name = self
                .due
                .take(name.as_str())
                .unwrap_or_else(|| name.as_str().into());
            self.track(name, ClientResource::Present(version, None));
        }
        self.stale = true;
    }

    /// Resends an endpoint resource even if the client already has it. The client needs the endpoints again to finish
    /// warming a cluster that has changed.
    pub fn resend(&mut self, name: &Arc<str>) {
        if self.is_subscribed(name) {
            self.due.insert(name.clone());
        }
    }

    /// Handles an ACK or NACK. Returns false if the nonce is not that of the in-flight response.
    pub fn on_ack(&mut self, nonce: u64, nack_message: Option<String>) -> bool {
        let Some(sent) = self.in_flight.filter(|sent| sent.nonce == nonce) else {
            return false;
        };
        self.in_flight = None;
        match nack_message {
            Some(mut text) => {
                if text.len() > MAX_NACK_BYTES {
                    let mut end = (0..=MAX_NACK_BYTES).rev();
                    let end = end.find(|end| text.is_char_boundary(*end));
                    text.truncate(end.unwrap_or(0));
                }
                self.nack = Some(text);
                self.rejected.extend(self.sent_names.drain(..));
            }
            None => {
                // An ACK clears the rejected state only for the resources in this response. Other resources that the
                // client NACKed earlier remain rejected.
                for name in self.sent_names.drain(..) {
                    self.rejected.remove(&name);
                }
                if self.rejected.is_empty() {
                    self.acknowledged = Some(sent.digest);
                    self.nack = None;
                }
            }
        }
        true
    }

    /// Compares the client's resources with the desired ones in `view`, and returns the differences to send. Deleted
    /// Envoy clusters are listed in `Change::removed` if `withdraw` is true. Otherwise they are listed in
    /// `Change::withdrawn`, and stay on the client for now.
    pub fn change(&self, view: &mut dyn View, withdraw: bool) -> Change {
        let mut change = Change::default();
        if !self.requested {
            return change;
        }
        match self.candidates(view) {
            Candidates::Names(names) => {
                for name in names.union(&self.due) {
                    self.compare(name, view, &mut change);
                }
            }
            Candidates::All => {
                let all = view.all(self.kind).filter(|_| self.wildcard);
                let mut names: BTreeSet<&Arc<str>> = self.names.iter().chain(&self.due).collect();
                if let Some(all) = &all {
                    self.add_differing_names(all, &mut names);
                }
                for name in names {
                    self.compare(name, view, &mut change);
                }
            }
        }
        if withdraw {
            change.removed.append(&mut change.withdrawn);
        }
        change
    }

    /// Adds to `names` each resource for which the client's version differs from the current version in `all`. `all`
    /// and the client's resources are both sorted by name, so they are compared in one pass without lookups.
    fn add_differing_names<'a>(&'a self, all: &'a Resources, names: &mut BTreeSet<&'a Arc<str>>) {
        let mut tracked = self.client_resources.iter().peekable();
        for (name, current) in all {
            while let Some((deleted, _)) = tracked.next_if(|(other, _)| *other < name) {
                names.insert(deleted);
            }
            match tracked.next_if(|(other, _)| *other == name) {
                Some((_, ClientResource::Present(version, _))) if *version == current.version => {}
                _ => drop(names.insert(name)),
            }
        }
        names.extend(tracked.map(|(deleted, _)| deleted));
    }

    fn compare(&self, name: &Arc<str>, view: &mut dyn View, change: &mut Change) {
        let current = view.get(self.kind, name);
        let due = self.due.contains(name);
        match (current, self.client_resources.get(name)) {
            (Some(current), Some(ClientResource::Present(version, _)))
                if current.version == *version && !due => {}
            (Some(current), _) => change.changed.push(current),
            (None, Some(ClientResource::Present(..))) if self.kind == Kind::Cluster => {
                change.withdrawn.push(name.clone());
            }
            (None, Some(ClientResource::Present(..))) => change.removed.push(name.clone()),
            (None, Some(ClientResource::Absent)) if !due => {}
            (None, _) => {
                if due || self.names.contains(name) {
                    change.removed.push(name.clone());
                }
            }
        }
    }

    fn candidates(&self, view: &mut dyn View) -> Candidates {
        if self.stale {
            return Candidates::All;
        }
        match (&self.last_compared, view.all(self.kind)) {
            (Some(LastCompared::All(previous)), Some(current))
                if Arc::ptr_eq(previous, &current) =>
            {
                // The desired resources are the same as at the last comparison. Compare them again only if some deleted
                // clusters are still waiting to be removed from the client.
                if self.has_deferred_removals {
                    Candidates::All
                } else {
                    Candidates::Names(BTreeSet::new())
                }
            }
            (Some(LastCompared::Generation(previous)), None) => {
                match view.changed_since(self.kind, *previous) {
                    Some(names) => {
                        let subscribed = names.into_iter().filter(|name| self.is_subscribed(name));
                        Candidates::Names(subscribed.collect())
                    }
                    None => Candidates::All,
                }
            }
            _ => Candidates::All,
        }
    }

    /// Returns the resources for a state-of-the-world response for clusters or listeners, which must list every
    /// subscribed resource. It also includes deleted clusters that the client must keep for now, because its routes may
    /// still refer to them.
    pub fn full_state(&self, view: &mut dyn View, change: &Change) -> Vec<Arc<Resource>> {
        let mut resources: BTreeMap<Arc<str>, Arc<Resource>> = BTreeMap::new();
        for name in &change.withdrawn {
            if let Some(ClientResource::Present(_, Some(resource))) =
                self.client_resources.get(name)
            {
                resources.insert(name.clone(), resource.clone());
            }
        }
        match view.all(self.kind) {
            Some(all) if self.wildcard => {
                resources.extend(all.iter().map(|(name, one)| (name.clone(), one.clone())));
            }
            _ => {
                for name in &self.names {
                    if let Some(resource) = view.get(self.kind, name) {
                        resources.insert(name.clone(), resource);
                    }
                }
            }
        }
        resources.into_values().collect()
    }

    /// Returns true if `change` contains a resource that is new to the client.
    pub fn adds(&self, change: &Change) -> bool {
        let tracked = |one: &Arc<Resource>| self.client_resources.get(&one.name);
        let mut changed = change.changed.iter();
        changed.any(|one| !matches!(tracked(one), Some(ClientResource::Present(..))))
    }

    /// Updates the record of what the client has, because a response with this `nonce` is about to send it `change`.
    /// `view` is the desired configuration from which `change` was computed.
    pub fn mark_sent(&mut self, nonce: u64, view: &mut dyn View, change: &Change) {
        let adds = self.adds(change);
        for resource in &change.changed {
            // Keep a copy of the sent resource only for clusters. A deleted cluster stays on the client until no route
            // refers to it, and state-of-the-world responses must keep including it until then.
            let cluster = (self.kind == Kind::Cluster).then(|| resource.clone());
            self.track(
                resource.name.clone(),
                ClientResource::Present(resource.version, cluster),
            );
        }

        for name in &change.removed {
            if self.names.contains(name) {
                self.track(name.clone(), ClientResource::Absent);
            } else {
                self.untrack(name);
            }
        }

        self.sent_names = change
            .changed
            .iter()
            .map(|resource| resource.name.clone())
            .collect();
        self.mark_compared(view, change);
        self.due.clear();
        self.response_due = false;
        self.in_flight = Some(InFlight {
            nonce,
            digest: self.digest,
            adds,
        });
    }

    /// Records that the client's resources have been compared with the desired configuration in `view`, so that the
    /// next comparison only needs to check what has changed since.
    pub fn mark_compared(&mut self, view: &mut dyn View, change: &Change) {
        if !self.requested {
            return;
        }
        self.stale = false;
        self.has_deferred_removals = !change.withdrawn.is_empty();
        self.last_compared = Some(match view.all(self.kind) {
            Some(all) => LastCompared::All(all),
            None => LastCompared::Generation(view.generation(self.kind)),
        });
    }

    /// Records that requested resources do not exist, without sending a response. For types other than clusters and
    /// listeners, the state-of-the-world protocol has no way to report a missing resource.
    pub fn mark_absent(&mut self, change: &Change) {
        for name in &change.removed {
            if self.names.contains(name) {
                self.track(name.clone(), ClientResource::Absent);
            } else {
                self.untrack(name);
            }
            self.due.remove(name);
        }
    }

    /// Returns true if the client is waiting for a resource that it requested.
    pub fn has_pending(&self) -> bool {
        self.stale || !self.due.is_empty()
    }

    /// Returns true if the client has accepted everything that was sent.
    pub fn is_settled(&self) -> bool {
        !self.requested || self.in_flight.is_none() && self.rejected().is_none()
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub fn acknowledged(&self) -> Option<u64> {
        self.acknowledged
    }

    /// Returns the message of the outstanding NACK, if any.
    pub fn rejected(&self) -> Option<&str> {
        self.nack.as_deref()
    }

    /// Returns the number of resources that the client has.
    pub fn count(&self) -> usize {
        self.count
    }

    pub fn names_count(&self) -> usize {
        self.names.len()
    }

    fn is_subscribed(&self, name: &str) -> bool {
        self.names.contains(name) || self.wildcard
    }

    fn drop_unsubscribed(&mut self) {
        if self.wildcard {
            return;
        }
        let unsubscribed: Vec<Arc<str>> = self
            .client_resources
            .keys()
            .filter(|name| !self.names.contains(*name))
            .cloned()
            .collect();
        for name in unsubscribed {
            self.untrack(&name);
        }
        self.due.retain(|name| self.names.contains(name));
    }

    fn track(&mut self, name: Arc<str>, tracked: ClientResource) {
        match tracked {
            // Add the resource to the digest and the count. If the client NACKed it earlier, it stays marked as
            // rejected until the client ACKs the new version.
            ClientResource::Present(version, _) => {
                self.digest = self.digest.wrapping_add(digest(&name, version));
                self.count += 1;
            }
            ClientResource::Absent => self.clear_rejection(&name),
        }
        if let Some(before) = self.client_resources.insert(name.clone(), tracked) {
            self.uncount(&name, &before);
        }
    }

    /// Removes a name from the client's state. Returns true if it was tracked.
    fn untrack(&mut self, name: &str) -> bool {
        self.clear_rejection(name);
        let before = self.client_resources.remove(name);
        before
            .inspect(|resource| self.uncount(name, resource))
            .is_some()
    }

    /// Forgets that the client NACKed the resource `name`, because that resource has been removed. The NACK message is
    /// cleared too if no rejected resources remain.
    fn clear_rejection(&mut self, name: &str) {
        if self.rejected.remove(name) && self.rejected.is_empty() {
            self.nack = None;
        }
    }

    fn uncount(&mut self, name: &str, tracked: &ClientResource) {
        if let ClientResource::Present(version, _) = tracked {
            self.digest = self.digest.wrapping_sub(digest(name, *version));
            self.count -= 1;
        }
    }
}

/// Which xDS resources must be compared with the client's copies to build the next response: only the named ones, or
/// all. The resources in `Subscription::due`, which must be sent in any case, are compared as well.
enum Candidates {
    Names(BTreeSet<Arc<str>>),
    All,
}

/// Hashes the name and version of one xDS resource. The version of a client's whole set of resources is the sum of
/// these hashes, so it does not depend on the order in which they were sent.
fn digest(name: &str, version: u64) -> u64 {
    XxHash64::oneshot(version, name.as_bytes())
}
