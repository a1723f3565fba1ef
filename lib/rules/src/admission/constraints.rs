//! Request matching for admission webhooks and policies: resource rules, namespace selectors and object selectors.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::kinds::Kind;
use trireme_model::selector::{LabelSelector, SelectorError};

/// The attributes of an API request that the rules of an admission webhook or policy match on. The resource's kind is
/// not included, because rules are matched against each API version of the resource in turn.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// `CREATE`, `UPDATE`, `DELETE` or `CONNECT`.
    pub operation: &'a str,
    /// Empty for a request on the main resource.
    pub subresource: &'a str,
    pub name: &'a str,
}

#[derive(Clone, Debug)]
struct Rule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<String>,
    scope: String,
    /// The rule's `resourceNames`. Only the rules of admission policies have this field; webhook rules do not. An empty
    /// list matches every name.
    names: Vec<String>,
}

fn strings(list: &Value) -> Vec<String> {
    let texts = items(list).iter().filter_map(Value::as_str);
    texts.map(str::to_owned).collect()
}

fn contains_or_wildcard(list: &[String], value: &str) -> bool {
    list.iter().any(|one| one == "*" || one == value)
}

impl Rule {
    fn parse(rule: &Value) -> Rule {
        Rule {
            operations: strings(&rule["operations"]),
            groups: strings(&rule["apiGroups"]),
            versions: strings(&rule["apiVersions"]),
            resources: strings(&rule["resources"]),
            scope: text(rule, "scope").to_owned(),
            names: strings(&rule["resourceNames"]),
        }
    }

    fn matches(&self, request: &Request<'_>, kind: &Kind) -> bool {
        let resource = self.resources.iter().any(|rule| {
            // A plain `*` matches all resources but no subresources.
            let (resource, subresource) = rule.split_once('/').unwrap_or((rule.as_str(), ""));
            (resource == "*" || resource == kind.plural())
                && (subresource == "*" || subresource == request.subresource)
        });
        resource
            && contains_or_wildcard(&self.operations, request.operation)
            && contains_or_wildcard(&self.groups, kind.group())
            && contains_or_wildcard(&self.versions, kind.version())
            && match self.scope.as_str() {
                "Namespaced" => kind.is_namespaced(),
                "Cluster" => !kind.is_namespaced(),
                _ => true,
            }
            && (self.names.is_empty() || self.names.iter().any(|name| name == request.name))
    }
}

/// The rules and selectors that determine which requests a webhook, policy or binding applies to.
#[derive(Clone, Debug)]
pub struct Constraints {
    rules: Vec<Rule>,
    excluded: Vec<Rule>,
    /// If true, an empty rule list matches every request, which is the behavior of policy bindings. If false, an empty
    /// rule list matches no request.
    empty_matches_all: bool,
    equivalent: bool,
    namespaces: Result<LabelSelector, InvalidSelector>,
    objects: Result<LabelSelector, InvalidSelector>,
}

fn selector(selector: &Value) -> Result<LabelSelector, InvalidSelector> {
    match selector {
        Value::Null => Ok(LabelSelector::everything()),
        selector => LabelSelector::from_json(selector).map_err(InvalidSelector),
    }
}

/// The namespace or object selector of a policy, binding or webhook is not a valid label selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct InvalidSelector(SelectorError);

impl Constraints {
    /// Parses the constraints of one entry of a webhook configuration.
    pub fn for_webhook(webhook: &Value) -> Constraints {
        Constraints {
            rules: items(&webhook["rules"]).iter().map(Rule::parse).collect(),
            excluded: Vec::new(),
            empty_matches_all: false,
            equivalent: webhook["matchPolicy"] != "Exact",
            namespaces: selector(&webhook["namespaceSelector"]),
            objects: selector(&webhook["objectSelector"]),
        }
    }

    /// Parses a policy's `matchConstraints` or a binding's `matchResources`.
    pub fn for_policy(resources: &Value) -> Constraints {
        let rules = |field: &str| -> Vec<Rule> {
            items(&resources[field]).iter().map(Rule::parse).collect()
        };
        Constraints {
            rules: rules("resourceRules"),
            excluded: rules("excludeResourceRules"),
            empty_matches_all: true,
            equivalent: resources["matchPolicy"] != "Exact",
            namespaces: selector(&resources["namespaceSelector"]),
            objects: selector(&resources["objectSelector"]),
        }
    }

    /// Returns the version of the resource that matches this webhook's or policy's rules, or `None` if the request does
    /// not match. `kinds[0]` is the version in the request. The other entries are the resource's other API versions,
    /// which are tried for `matchPolicy: Equivalent`.
    pub fn matching_kind<'a>(&self, request: &Request<'_>, kinds: &'a [Kind]) -> Option<&'a Kind> {
        let candidates = match self.equivalent {
            true => kinds,
            false => kinds.get(..1).unwrap_or_default(),
        };
        let covered = |rules: &[Rule]| {
            let requested_kind = candidates.first()?;
            if rules
                .iter()
                .any(|rule| rule.matches(request, requested_kind))
            {
                return Some(requested_kind);
            }
            // No rule matches the requested API version, so try the resource's other versions. If several of them
            // match, the earliest matching rule determines the version.
            let mut others = rules
                .iter()
                .flat_map(|rule| candidates.iter().skip(1).map(move |kind| (rule, kind)));
            let found = others.find(|(rule, kind)| rule.matches(request, kind));
            found.map(|(_, kind)| kind)
        };
        if covered(&self.excluded).is_some() {
            return None;
        }
        match self.empty_matches_all && self.rules.is_empty() {
            true => candidates.first(),
            false => covered(&self.rules),
        }
    }

    /// Returns true if the `namespaceSelector` matches. For a namespaced object, `namespace` is the object's Namespace.
    /// For a request that writes a Namespace, it is that Namespace. For other cluster-scoped objects it is `None`, and
    /// the selector always matches.
    pub fn selects_namespace(&self, namespace: Option<&Value>) -> Result<bool, InvalidSelector> {
        let selector = self.namespaces.as_ref().map_err(InvalidSelector::clone)?;
        Ok(namespace.is_none_or(|namespace| selector.matches_object(namespace)))
    }

    /// Returns true if the object selector matches the new or the old object.
    pub fn selects_object(
        &self,
        object: &Value,
        old: Option<&Value>,
    ) -> Result<bool, InvalidSelector> {
        let selector = self.objects.as_ref().map_err(InvalidSelector::clone)?;
        let selects = |object: &Value| {
            // An object without metadata has no labels to match.
            object["metadata"].is_object() && selector.matches_object(object)
        };
        Ok(selector.is_everything() || selects(object) || old.is_some_and(selects))
    }
}
