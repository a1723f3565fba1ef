//! The table of all kinds that are served at one moment.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::custom::{InvalidCrd, ParsedCrd, priority};
use super::{BUILT_IN, Kind};
use crate::openapi::Documents;

/// Why a table cannot be: nothing is served then that was not before.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KindsError {
    #[error(transparent)]
    Definition(#[from] InvalidCrd),
    /// Two definitions, or a definition and the program, claim one name.
    #[error("{definition} defines {what} {name}, which {other} defines already")]
    Taken {
        definition: String,
        what: &'static str,
        name: String,
        other: String,
    },
}

/// An immutable snapshot: a request that holds it sees one table from beginning to end.
pub struct Kinds {
    all: Vec<Kind>,
    /// Where those of one resource name are, of whatever group and version.
    by_resource: BTreeMap<String, Vec<usize>>,
    /// The same by the name of the kind.
    by_kind: BTreeMap<String, Vec<usize>>,
    /// Where those of each group and version are: they are neighbours.
    groups: Vec<Range<usize>>,
    /// The OpenAPI documents of this table, made when somebody first asks.
    pub(crate) documents: Documents,
}

impl std::fmt::Debug for Kinds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(&self.all).finish()
    }
}

/// Who claims a name of a group, by what the name is for.
struct NameOwners(BTreeMap<(&'static str, String), String>);

impl NameOwners {
    fn of(kind: &Kind) -> [(&'static str, String); 2] {
        [
            ("the kind", kind.group_kind()),
            ("the resource", kind.group_resource()),
        ]
    }

    /// Those of the program itself.
    fn built_in() -> NameOwners {
        let built_in = Kinds::built_in();
        let claims = built_in.all.iter().flat_map(NameOwners::of);
        NameOwners(claims.map(|it| (it, "Trireme itself".to_owned())).collect())
    }

    /// The kinds of a definition whose names nobody else has.
    fn reserve(&mut self, definition: &ParsedCrd) -> Result<Vec<Kind>, KindsError> {
        let served = definition.kinds();
        let names = served.first().map(NameOwners::of);
        for claim in names.iter().flatten() {
            if let Some(other) = self.0.get(claim) {
                return Err(KindsError::Taken {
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
    /// What the program serves by itself.
    pub fn built_in() -> Arc<Kinds> {
        static KINDS: OnceLock<Arc<Kinds>> = OnceLock::new();
        let make = || {
            Arc::new(Kinds::of(
                BUILT_IN.iter().copied().map(Kind::built_in).collect(),
            ))
        };
        KINDS.get_or_init(make).clone()
    }

    /// The built-in kinds, and those of these definitions, which have to agree with each other.
    pub fn with(definitions: &[ParsedCrd]) -> Result<Kinds, KindsError> {
        let (kinds, mut rejected) = Kinds::serving(definitions);
        match rejected.is_empty() {
            true => Ok(kinds),
            false => Err(rejected.remove(0)),
        }
    }

    /// The built-in kinds, and those of each definition that takes no name from anything before it. Answers with what is wrong
    /// with the others, too.
    pub fn serving<'a>(
        definitions: impl IntoIterator<Item = &'a ParsedCrd>,
    ) -> (Kinds, Vec<KindsError>) {
        let mut all: Vec<Kind> = Kinds::built_in().all.clone();
        let mut claims = NameOwners::built_in();
        let mut rejected = Vec::new();
        for definition in definitions {
            match claims.reserve(definition) {
                Ok(kinds) => all.extend(kinds),
                Err(error) => rejected.push(error),
            }
        }
        (Kinds::of(all), rejected)
    }

    fn of(mut all: Vec<Kind>) -> Kinds {
        // Groups as they come, and in them the preferred version first.
        let mut positions: BTreeMap<String, usize> = BTreeMap::new();
        for kind in &all {
            let next = positions.len();
            positions.entry(kind.group().to_owned()).or_insert(next);
        }
        all.sort_by_cached_key(|kind| {
            let position = positions.get(kind.group()).copied();
            (position, priority(kind.version()))
        });
        let (mut by_resource, mut by_kind) = (BTreeMap::new(), BTreeMap::new());
        let mut groups: Vec<Range<usize>> = Vec::new();
        for (index, kind) in all.iter().enumerate() {
            let put = |map: &mut BTreeMap<String, Vec<usize>>, name: &str| {
                map.entry(name.to_owned()).or_default().push(index);
            };
            put(&mut by_resource, kind.plural());
            put(&mut by_kind, kind.kind());
            match groups.last_mut() {
                Some(group) if same_group_version(&all[group.start], kind) => group.end = index + 1,
                _ => groups.push(index..index + 1),
            }
        }
        Kinds {
            all,
            by_resource,
            by_kind,
            groups,
            documents: Documents::default(),
        }
    }

    /// Every kind in each of its versions, in discovery's order: core first, the versions of a group as neighbours and the
    /// preferred one first.
    pub fn all(&self) -> &[Kind] {
        &self.all
    }

    /// Group and version of every group served, in the same order.
    pub fn groups(&self) -> Vec<(&str, &str)> {
        let first = self.groups.iter().map(|group| &self.all[group.start]);
        first.map(|kind| (kind.group(), kind.version())).collect()
    }

    /// The kinds of one version of a group.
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

    /// The kind behind a resource path; an empty `version` asks for the preferred one.
    pub fn find(&self, group: &str, version: &str, plural: &str) -> Option<&Kind> {
        self.pick(self.by_resource.get(plural)?, group, version)
    }

    /// The kind that an object's `apiVersion` and `kind` name.
    pub fn find_kind(&self, api_version: &str, kind: &str) -> Option<&Kind> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        self.pick(self.by_kind.get(kind)?, group, version)
    }

    /// The first of these of a group and version; an empty version is any.
    fn pick(&self, positions: &[usize], group: &str, version: &str) -> Option<&Kind> {
        positions
            .iter()
            .map(|position| &self.all[*position])
            .find(|kind| kind.group() == group && (version.is_empty() || kind.version() == version))
    }

    /// A kind, and then the others in whose form the same objects are served.
    pub fn versions_of(&self, kind: &Kind) -> Vec<Kind> {
        let positions = self.by_resource.get(kind.plural()).into_iter().flatten();
        let others = positions
            .map(|position| &self.all[*position])
            .filter(|other| *other != kind && other.storage() == kind.storage());
        std::iter::once(kind).chain(others).cloned().collect()
    }

    /// Every kind whose objects are stored and can be followed, each storage once.
    pub fn watchable(&self) -> Vec<Kind> {
        let chosen = |kind: &Kind| {
            let stored = kind.stored();
            let (group, plural) = (stored.group(), stored.plural());
            // A definition may keep objects in a version that it does not serve: the preferred one stands for it then.
            let own = self.find(group, stored.version(), plural);
            own.or_else(|| self.find(group, "", plural)) == Some(kind)
        };
        self.all
            .iter()
            .filter(|kind| kind.has_verb("watch") && !kind.is_virtual() && chosen(kind))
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
    fn lookups_find_what_the_table_holds() {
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
