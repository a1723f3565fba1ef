//! The patterns of `--include` and `--exclude`.

use std::fmt;
use std::str::FromStr;

use serde_json::Value;
use trireme_model::meta;

use crate::object::{built_in_kind, group};

/// A pattern of the form `KIND`, `KIND/NAME` or `KIND/NAMESPACE/NAME`, in which `*` matches any text.
#[derive(Clone, Debug)]
pub struct Pattern {
    text: String,
    /// `KIND` or `KIND.GROUP`, in lower case.
    kind: String,
    namespace: String,
    name: String,
}

/// The error for text that is not a [`Pattern`].
#[derive(Debug, thiserror::Error)]
#[error("expected KIND, KIND/NAME or KIND/NAMESPACE/NAME, such as 'CronJob/shop/*'")]
pub struct InvalidPattern;

impl FromStr for Pattern {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Pattern, InvalidPattern> {
        let parts: Vec<&str> = text.split('/').collect();
        let (kind, namespace, name) = match parts[..] {
            _ if parts.contains(&"") => return Err(InvalidPattern),
            [kind] => (kind, "*", "*"),
            [kind, name] => (kind, "*", name),
            [kind, namespace, name] => (kind, namespace, name),
            _ => return Err(InvalidPattern),
        };
        Ok(Pattern {
            text: text.to_owned(),
            kind: kind.to_lowercase(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.text)
    }
}

impl Pattern {
    /// Returns true if the pattern matches `object`. A Namespace counts as an object in itself.
    pub fn matches(&self, object: &Value) -> bool {
        let kind = meta::kind(object).to_lowercase();
        let qualified_kind = format!("{kind}.{}", group(object));
        let namespace = match built_in_kind(object) {
            "Namespace" => meta::name(object),
            _ => meta::namespace(object),
        };
        (matches_glob(&self.kind, &kind) || matches_glob(&self.kind, &qualified_kind))
            && matches_glob(&self.namespace, namespace)
            && matches_glob(&self.name, meta::name(object))
    }
}

fn matches_glob(glob: &str, text: &str) -> bool {
    let Some((prefix, rest)) = glob.split_once('*') else {
        return glob == text;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let mut remaining = text.strip_prefix(prefix);
    for literal in middle.split('*') {
        remaining = remaining.and_then(|text| Some(text.split_once(literal)?.1));
    }
    remaining.is_some_and(|text| text.ends_with(suffix))
}

/// The user's choice of objects.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The exceptions to `exclude` and to the default selection.
    pub include: Vec<Pattern>,
    /// The objects to leave out.
    pub exclude: Vec<Pattern>,
}

impl Filter {
    /// Returns true if `object` matches `exclude` and not `include`.
    pub fn excludes(&self, object: &Value) -> bool {
        self.exclude.iter().any(|pattern| pattern.matches(object)) && !self.includes(object)
    }

    /// Like [`Filter::excludes`], but also returns true if the object's namespace among `namespaces` is excluded.
    pub fn excludes_with_namespace(&self, object: &Value, namespaces: &[Value]) -> bool {
        let is_own = |namespace: &&Value| meta::name(namespace) == meta::namespace(object);
        match namespaces.iter().find(is_own) {
            _ if self.includes(object) => false,
            Some(namespace) if self.excludes(namespace) => true,
            _ => self.excludes(object),
        }
    }

    pub(crate) fn includes(&self, object: &Value) -> bool {
        self.include.iter().any(|pattern| pattern.matches(object))
    }

    /// Returns true if `include` asks for `object` by its kind or name, and not just for its whole namespace.
    pub fn requests(&self, object: &Value) -> bool {
        self.include
            .iter()
            .filter(|pattern| pattern.kind != "*" || pattern.name != "*")
            .any(|pattern| pattern.matches(object))
    }

    /// Returns a pattern that matches none of `objects`, and is therefore probably misspelled.
    pub fn unmatched(&self, objects: &[Value]) -> Option<&Pattern> {
        let mut patterns = self.include.iter().chain(&self.exclude);
        patterns.find(|pattern| !objects.iter().any(|object| pattern.matches(object)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_excluded_namespace_excludes_its_objects() {
        let namespaces = ["shop", "staging"].map(
            |name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}),
        );
        let filter = Filter {
            exclude: vec!["Namespace/staging".parse().unwrap()],
            include: vec!["Pod/debug".parse().unwrap()],
        };
        let excludes = |namespace: &str, name: &str| {
            let metadata = json!({"namespace": namespace, "name": name});
            let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
            filter.excludes_with_namespace(&pod, &namespaces)
        };
        assert!(excludes("staging", "web"));
        assert!(!excludes("staging", "debug") && !excludes("shop", "web"));
    }
}
