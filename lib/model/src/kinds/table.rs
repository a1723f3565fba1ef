//! The table of all served kinds, built-in and custom, at one point in time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::custom::{InvalidCrd, ParsedCrd, priority};
use super::{BUILT_IN, Kind, Memo};
use crate::components::Component;

/// The reason why a CRD cannot be added to the table of served kinds. The API server does not serve the kinds of such a
/// CRD.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KindsError {
    #[error(transparent)]
    Definition(#[from] InvalidCrd),
    /// Two CRDs, or a CRD and a built-in kind, use the same name.
    #[error("CRD {definition} defines {what} {name}, which is already defined by {other}")]
    NameConflict {
        definition: String,
        what: &'static str,
        name: String,
        other: String,
    },
}

/// An immutable snapshot of the served kinds. A request that holds a snapshot sees the same kinds from start to finish.
pub struct Kinds {
    disabled: Vec<Component>,
    all: Vec<Kind>,
    /// Indexes into `all` by plural resource name, across groups and versions.
    by_resource: BTreeMap<String, Vec<usize>>,
    /// Indexes into `all` by kind name, across groups and versions.
    by_kind: BTreeMap<String, Vec<usize>>,
    /// For each API group version, the range of indexes in `all` that holds its kinds.
    groups: Vec<Range<usize>>,
    /// The OpenAPI documents for this table, built on first request.
    documents: Memo,
}

impl std::fmt::Debug for Kinds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(&self.all).finish()
    }
}

/// Maps each group-qualified kind name and resource name to the CRD or built-in kind that defines it. Used to detect
/// name conflicts.
struct NameOwners(BTreeMap<(&'static str, String), String>);

impl NameOwners {
    fn names_of(kind: &Kind) -> [(&'static str, String); 2] {
        [
            ("the kind", kind.group_kind()),
            ("the resource", kind.group_resource()),
        ]
    }

    /// Returns the names that the built-in kinds own.
    fn built_in(kinds: &[Kind]) -> NameOwners {
        let claims = kinds.iter().flat_map(NameOwners::names_of);
        NameOwners(
            claims
                .map(|claim| (claim, "Trireme itself".to_owned()))
                .collect(),
        )
    }

    /// Reserves the names of a CRD and returns its kinds, or fails if a name is taken.
    fn reserve(&mut self, definition: &ParsedCrd) -> Result<Vec<Kind>, KindsError> {
        let served = definition.kinds();
        let names = served.first().map(NameOwners::names_of);
        for claim in names.iter().flatten() {
            if let Some(other) = self.0.get(claim) {
                return Err(KindsError::NameConflict {
                    definition: definition.name().to_owned(),
                    what: claim.0,
                    name: claim.1.clone(),
                    other: other.clone(),
                });
            }
        }
        for claim in names.into_iter().flatten() {
            self.0.insert(claim, definition.name().to_owned());
        }
        Ok(served)
    }
}

impl Kinds {
    /// Returns the table of the built-in kinds.
    pub fn built_in() -> Arc<Kinds> {
        static KINDS: OnceLock<Arc<Kinds>> = OnceLock::new();
        let make = || {
            Arc::new(Kinds::of(
                BUILT_IN.iter().copied().map(Kind::built_in).collect(),
            ))
        };
        KINDS.get_or_init(make).clone()
    }

    /// Returns the table of the built-in kinds and those of the given CRDs. Fails on any name conflict.
    pub fn with(definitions: &[ParsedCrd]) -> Result<Kinds, KindsError> {
        let (kinds, mut rejected) = Kinds::serving(definitions);
        match rejected.is_empty() {
            true => Ok(kinds),
            false => Err(rejected.remove(0)),
        }
    }

    /// Builds a table from the built-in kinds and the kinds of the given CRDs, skipping each CRD whose names are
    /// already taken. Returns the table and the errors of the skipped CRDs.
    pub fn serving<'a>(
        definitions: impl IntoIterator<Item = &'a ParsedCrd>,
    ) -> (Kinds, Vec<KindsError>) {
        Kinds::without(&[], definitions)
    }

    /// Like [`Kinds::serving`], but without the built-in kinds of the `disabled` components.
    pub fn without<'a>(
        disabled: &[Component],
        definitions: impl IntoIterator<Item = &'a ParsedCrd>,
    ) -> (Kinds, Vec<KindsError>) {
        let definitions: Vec<&ParsedCrd> = definitions.into_iter().collect();
        let mut all: Vec<Kind> = Kinds::built_in().all.clone();
        all.retain(|kind| {
            !disabled
                .iter()
                .any(|component| component.group() == Some(kind.group()))
                && !definitions
                    .iter()
                    .any(|definition| definition.extends(kind))
        });
        let mut claims = NameOwners::built_in(&all);
        let mut rejected = Vec::new();
        for definition in definitions {
            match claims.reserve(definition) {
                Ok(kinds) => all.extend(kinds),
                Err(error) => rejected.push(error),
            }
        }
        (
            Kinds {
                disabled: disabled.to_vec(),
                ..Kinds::of(all)
            },
            rejected,
        )
    }

    /// Returns true if a resource is built in and its component is enabled, even if a CRD currently extends it.
    pub fn is_built_in(&self, group: &str, plural: &str) -> bool {
        !self
            .disabled
            .iter()
            .any(|component| component.group() == Some(group))
            && Kinds::built_in().find(group, "", plural).is_some()
    }

    fn of(mut all: Vec<Kind>) -> Kinds {
        // Sort the kinds by API group, with the groups in order of first appearance. Within a group, the preferred
        // version comes first.
        let mut positions: BTreeMap<String, usize> = BTreeMap::new();
        for kind in &all {
            let next = positions.len();
            positions.entry(kind.group().to_owned()).or_insert(next);
        }

        all.sort_by_cached_key(|kind| {
            let position = positions.get(kind.group()).copied();
            (position, priority(kind.version()))
        });
        let mut by_resource = BTreeMap::new();
        let mut by_kind = BTreeMap::new();
        let mut groups: Vec<Range<usize>> = Vec::new();
        for (index, kind) in all.iter().enumerate() {
            let index_by = |map: &mut BTreeMap<String, Vec<usize>>, name: &str| {
                map.entry(name.to_owned()).or_default().push(index);
            };
            index_by(&mut by_resource, kind.plural());
            index_by(&mut by_kind, kind.kind());
            match groups.last_mut() {
                Some(group) if same_group_version(&all[group.start], kind) => group.end = index + 1,
                _ => groups.push(index..index + 1),
            }
        }

        Kinds {
            disabled: Vec::new(),
            all,
            by_resource,
            by_kind,
            groups,
            documents: Memo::default(),
        }
    }

    /// Returns every kind in each of its versions, in discovery order. The core group comes first. The versions of a
    /// group are adjacent, starting with the preferred version.
    pub fn all(&self) -> &[Kind] {
        &self.all
    }

    /// Returns the cache for the OpenAPI and discovery documents of this snapshot.
    pub fn documents(&self) -> &Memo {
        &self.documents
    }

    /// Returns every served group and version, in discovery order.
    pub fn groups(&self) -> Vec<(&str, &str)> {
        let first = self.groups.iter().map(|group| &self.all[group.start]);
        first.map(|kind| (kind.group(), kind.version())).collect()
    }

    /// Returns the kinds of one group version.
    pub fn of_group<'a>(
        &'a self,
        group: &'a str,
        version: &'a str,
    ) -> impl Iterator<Item = &'a Kind> {
        let mut groups = self.groups.iter();
        let found = groups.find(|range| {
            let first = &self.all[range.start];
            first.group() == group && first.version() == version
        });
        self.all[found.cloned().unwrap_or(0..0)].iter()
    }

    /// Looks up a kind by resource name. An empty `version` selects the preferred version.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&Kind> {
        self.pick(self.by_resource.get(plural)?, group, version)
    }

    /// Looks up a kind by an object's `apiVersion` and `kind`.
    pub fn find_kind(&self, api_version: &str, kind: &str) -> Option<&Kind> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        self.pick(self.by_kind.get(kind)?, group, version)
    }

    /// Returns the first kind that matches `group` and `version`, among the entries of `self.all` at `positions`. An
    /// empty `version` matches any version.
    fn pick(&self, positions: &[usize], group: &str, version: &str) -> Option<&Kind> {
        positions
            .iter()
            .map(|position| &self.all[*position])
            .find(|kind| kind.group() == group && (version.is_empty() || kind.version() == version))
    }

    /// Returns the kind, followed by the other versions in which the same objects are served.
    pub fn versions_of(&self, kind: &Kind) -> Vec<Kind> {
        let positions = self.by_resource.get(kind.plural()).into_iter().flatten();
        let others = positions
            .map(|position| &self.all[*position])
            .filter(|other| *other != kind && other.storage() == kind.storage());
        std::iter::once(kind).chain(others).cloned().collect()
    }

    /// Returns the kinds that are stored and support `watch`. If several kinds share a storage key prefix, only one of
    /// them is returned.
    pub fn watchable(&self) -> Vec<Kind> {
        let is_representative = |kind: &Kind| {
            let stored = kind.stored();
            let group = stored.group();
            let plural = stored.plural();
            // A CRD's storage version might not be served. In that case, use the preferred version.
            let served_storage_version = self.find(group, stored.version(), plural);
            served_storage_version.or_else(|| self.find(group, "", plural)) == Some(kind)
        };
        self.all
            .iter()
            .filter(|kind| kind.has_verb("watch") && !kind.is_virtual() && is_representative(kind))
            .cloned()
            .collect()
    }
}

fn same_group_version(one: &Kind, other: &Kind) -> bool {
    (one.group(), one.version()) == (other.group(), other.version())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::{self, DEPLOYMENT, VIRTUAL_SERVICE};

    #[test]
    fn every_kind_can_be_looked_up() {
        let kinds = Kinds::built_in();
        for kind in kinds.all() {
            let found = kinds.find(kind.group(), kind.version(), kind.plural());
            assert_eq!(found, Some(kind));
            let preferred = kinds.find(kind.group(), "", kind.plural()).unwrap();
            assert_eq!(preferred.kind(), kind.kind());
            let found = kinds.find_kind(&kind.api_version(), kind.kind());
            assert_eq!(found, Some(kind));
        }
        assert_eq!(kinds.find("apps", "v1beta1", "deployments"), None);
        assert_eq!(kinds.find_kind("v1", "Deployment"), None);
        assert_eq!(DEPLOYMENT.group_resource(), "deployments.apps");
        let preferred = kinds.find("networking.istio.io", "", "virtualservices");
        assert_eq!(preferred, Some(VIRTUAL_SERVICE));
        let versions = kinds.versions_of(kinds::HORIZONTAL_POD_AUTOSCALER_V1);
        let versions: Vec<&str> = versions.iter().map(Kind::version).collect();
        assert_eq!(versions, ["v1", "v2"]);
        assert!(kinds.watchable().contains(kinds::EVENT));
        assert!(!kinds.watchable().contains(kinds::EVENTS_EVENT));
    }
}
