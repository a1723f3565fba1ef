//! Rollout scaling: computes the next size of each of a Deployment's ReplicaSets.
//!
//! A [`Rollout`] holds working copies of the ReplicaSets. The functions here modify the copies, and every copy that
//! ends up different from its original is written to the API server.

use super::bounds::{Bounds, proportional_size};
use super::revision::{
    DESIRED_REPLICAS, MAX_REPLICAS, integer_annotation, set_replicas_annotations,
};
use crate::view::ReplicaSet;

/// One of a Deployment's ReplicaSets during a reconciliation. `set` is a working copy that the rollout logic modifies.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub set: ReplicaSet,
    /// The ReplicaSet as it was read from the controllers' cache, before this reconciliation changed it.
    pub original: ReplicaSet,
    /// Number of available pods of the ReplicaSet. It is the smallest of three values: `status.availableReplicas`,
    /// `spec.replicas`, and the number of available pods in the controllers' cache.
    pub available: i32,
    /// Number of pods that are neither finished nor terminating. Exceeds `spec.replicas` until the ReplicaSet
    /// controller has scaled down.
    pub active: i32,
}

/// The ReplicaSets of one Deployment.
#[derive(Clone, Debug)]
pub(super) struct Rollout {
    pub bounds: Bounds,
    pub recreate: bool,
    /// The ReplicaSet of the Deployment's current template.
    pub newest: Option<Member>,
    /// The other ReplicaSets, oldest first.
    pub old: Vec<Member>,
}

pub(super) fn replicas_of(set: &ReplicaSet) -> i32 {
    set.spec
        .as_ref()
        .and_then(|spec| spec.replicas)
        .unwrap_or(1)
}

impl Member {
    pub fn size(&self) -> i32 {
        replicas_of(&self.set)
    }

    /// Sets `spec.replicas` and records the Deployment's size in annotations. Returns true if the size changed.
    fn resize(&mut self, size: i32, bounds: &Bounds) -> bool {
        let changed = self.size() != size;
        if changed {
            self.set.spec.get_or_insert_default().replicas = Some(size);
            set_replicas_annotations(&mut self.set, bounds);
        }
        changed
    }
}

impl Rollout {
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.newest.iter().chain(&self.old)
    }

    fn total_size(&self) -> i32 {
        self.members().map(Member::size).sum()
    }

    /// Returns true if the Deployment was scaled since its ReplicaSets were last scaled.
    pub fn is_scaling_event(&self) -> bool {
        let active = || self.members().filter(|member| member.size() > 0);
        if self.recreate && active().count() > 1 {
            // `Recreate` does not scale old and new ReplicaSets proportionally. The old ReplicaSets are scaled down
            // first.
            return false;
        }
        active().any(|member| {
            integer_annotation(&member.set.metadata, DESIRED_REPLICAS)
                .is_some_and(|desired| desired != i64::from(self.bounds.replicas))
        })
    }

    /// Returns the replica count that the Deployment's new ReplicaSet may have at this step of the rollout without
    /// exceeding `maxSurge`. `current` is its present replica count.
    pub fn newest_size(&self, current: i32) -> i32 {
        let desired = self.bounds.replicas;
        if current >= desired || self.recreate {
            return desired;
        }
        // Use the larger of the replica count and the active pod count, because excess pods that still exist also count
        // against `maxSurge`.
        let taken: i32 = self
            .members()
            .map(|member| member.size().max(member.active))
            .sum();
        let headroom = self.bounds.max_total() - taken;
        if headroom <= 0 {
            return current;
        }
        current + headroom.min(desired - current)
    }

    /// Scales the new ReplicaSet towards the desired replica count. Returns true if it changed.
    pub fn scale_newest(&mut self) -> bool {
        let Some(current) = self.newest.as_ref().map(Member::size) else {
            return false;
        };
        let size = self.newest_size(current);
        let bounds = self.bounds;
        self.newest
            .as_mut()
            .is_some_and(|newest| newest.resize(size, &bounds))
    }

    /// Scales down the old ReplicaSets to the extent that the new ReplicaSet has replaced their pods. Unavailable pods
    /// are removed first. Available pods are removed next, starting with the oldest ReplicaSet, as long as at least
    /// `min_available` available pods remain.
    pub fn scale_down_old(&mut self) -> bool {
        let newest = self.newest.as_ref();
        let newest_unavailable =
            newest.map_or(0, |member| (member.size() - member.available).max(0));
        let min_available = self.bounds.min_available();
        let limit = self.total_size() - min_available - newest_unavailable;
        if limit <= 0 {
            return false;
        }

        let bounds = self.bounds;
        let mut taken = 0;
        for member in &mut self.old {
            let unhealthy = (member.size() - member.available).max(0);
            let reduction = unhealthy.min(limit - taken);
            if reduction > 0 {
                member.resize(member.size() - reduction, &bounds);
                taken += reduction;
            }
        }

        let available: i32 = self.members().map(|member| member.available).sum();
        // `spare` is the number of available pods that may be removed without violating `maxUnavailable`. It needs no
        // separate check against the overall scale-down `limit`, because a ReplicaSet's available count never exceeds
        // its replica count.
        let mut spare = available - min_available;
        for member in &mut self.old {
            let reduction = member.size().min(spare);
            if reduction > 0 {
                member.resize(member.size() - reduction, &bounds);
                member.available = member.available.min(member.size());
                spare -= reduction;
                taken += reduction;
            }
        }
        taken > 0
    }

    /// Scales every old ReplicaSet to 0, as the `Recreate` strategy requires.
    pub fn scale_old_to_zero(&mut self) -> bool {
        let bounds = self.bounds;
        let mut changed = false;
        for member in &mut self.old {
            changed |= member.resize(0, &bounds);
        }
        changed
    }

    /// Applies a change of the Deployment's replica count without advancing the rollout.
    pub fn resize(&mut self) {
        let bounds = self.bounds;
        let active = self.members().filter(|member| member.size() > 0).count();
        if active <= 1 {
            let target = if active == 1 {
                self.newest
                    .iter_mut()
                    .chain(&mut self.old)
                    .find(|member| member.size() > 0)
            } else if self.newest.is_some() {
                self.newest.as_mut()
            } else {
                self.old.last_mut()
            };
            if let Some(member) = target {
                member.resize(bounds.replicas, &bounds);
                set_replicas_annotations(&mut member.set, &bounds);
            }
            return;
        }

        let saturated = self.newest.as_ref().is_some_and(|newest| {
            newest.size() == bounds.replicas
                && integer_annotation(&newest.set.metadata, DESIRED_REPLICAS)
                    == Some(i64::from(bounds.replicas))
                && newest.available == bounds.replicas
        });
        if saturated {
            self.scale_old_to_zero();
            return;
        }

        if self.recreate {
            return;
        }
        let allowed = if bounds.replicas > 0 {
            bounds.max_total()
        } else {
            0
        };

        let to_add = allowed - self.total_size();
        let mut members: Vec<&mut Member> = self
            .newest
            .iter_mut()
            .chain(self.old.iter_mut().rev())
            .filter(|member| member.size() > 0)
            .collect();

        // Sort the ReplicaSets by size, largest first. Among ReplicaSets of equal size, the newer one comes first when
        // scaling up, and the older one when scaling down.
        if to_add < 0 {
            members.reverse();
        }

        members.sort_by_key(|member| std::cmp::Reverse(member.size()));
        let mut added = 0;
        let mut sizes = Vec::with_capacity(members.len());
        for member in &members {
            let before = integer_annotation(&member.set.metadata, MAX_REPLICAS)
                .and_then(|max| i32::try_from(max).ok())
                .unwrap_or(bounds.max_total());
            let size = proportional_size(member.size(), &bounds, before, to_add, added);
            added += size - member.size();
            sizes.push(size);
        }

        // The largest ReplicaSet gets the rounding remainder.
        if let Some(first) = sizes.first_mut() {
            *first = (*first + to_add - added).max(0);
        }
        for (member, size) in members.into_iter().zip(sizes) {
            member.resize(size, &bounds);
            set_replicas_annotations(&mut member.set, &bounds);
        }
    }
}
