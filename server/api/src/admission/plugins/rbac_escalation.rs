//! RBAC privilege escalation prevention. A user may write a role or binding only if the user already holds every
//! permission that the role or binding grants, or is authorized for the `escalate` or `bind` verb.

use trireme_model::kinds;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::auth::authorize::rbac::{Rule, path_matches, rules_in};
use crate::request::attributes::Attributes;
use crate::storage::store::staging;

pub(super) struct Escalation;

impl BuiltinPlugin for Escalation {
    fn name(&self) -> &'static str {
        "Escalation"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.writes_main_resource()
            && review.kind().group() == kinds::ROLE.group()
            && !review.identity().is_master()
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        if review
            .old
            .is_some_and(|old| has_same_grants(&review.object, old))
        {
            return Ok(());
        }
        check(review)
    }
}

/// Returns true if both objects grant the same permissions to the same subjects.
fn has_same_grants(new: &Value, old: &Value) -> bool {
    ["rules", "roleRef", "subjects", "aggregationRule"]
        .iter()
        .all(|field| new.get(field) == old.get(field))
}

/// Checks that writing a role or binding does not escalate the user's privileges.
fn check(review: &Review<'_>) -> Result<(), Status> {
    let authorizer = &review.context().authorizer;
    let identity = review.identity();
    let kind = review.kind();
    let object = &review.object;
    let namespace = kind.is_namespaced().then(|| meta::namespace(object));
    let name = meta::name(object);
    let granted: Vec<Rule> = if *kind == *kinds::ROLE || *kind == *kinds::CLUSTER_ROLE {
        if is_authorized(review, "escalate", kind.plural(), namespace, name) {
            return Ok(());
        }
        // An aggregation rule can pull in arbitrary rules from other ClusterRoles. A user without the `escalate` verb
        // must therefore hold all permissions to write a ClusterRole that has an aggregation rule.
        if aggregates(object)
            && !covered(
                &authorizer.policy().rules_of(identity, None),
                &wildcard_rule(),
            )
        {
            let message = "must have cluster-admin privileges to use an aggregationRule";
            return Err(Status::forbidden(kind, name, message));
        }
        rules_in(object)
    } else {
        let text = |field: &str| {
            object
                .get("roleRef")
                .and_then(|role| role.get(field))
                .and_then(Value::as_str)
                .unwrap_or("")
        };
        let resource = if text("kind") == "ClusterRole" {
            "clusterroles"
        } else {
            "roles"
        };
        if is_authorized(review, "bind", resource, namespace, text("name")) {
            return Ok(());
        }
        let role = if resource == "clusterroles" {
            kinds::CLUSTER_ROLE
        } else {
            kinds::ROLE
        };
        // The authorizer does not know a role that the same transaction writes.
        let rules = match staging::read(
            &role.key(
                namespace
                    .filter(|_| role.is_namespaced())
                    .unwrap_or_default(),
                text("name"),
            ),
        ) {
            Some(staged) => staged
                .map(|stored| stored.value())
                .transpose()?
                .as_ref()
                .map(rules_in),
            None => authorizer
                .policy()
                .role_rules(namespace, text("kind"), text("name"))
                .map(|rules| rules.to_vec()),
        };
        rules.ok_or_else(|| Status::not_found(role, text("name")))?
    };

    let owned = authorizer.policy().rules_of(identity, namespace);
    let missing: Vec<String> = granted
        .iter()
        .filter(|rule| !covered(&owned, rule))
        .map(format_rule)
        .collect();
    if missing.is_empty() {
        return Ok(());
    }

    let message = format!(
        "user {:?} (groups={:?}) is attempting to grant RBAC permissions not currently held:\n{}",
        identity.user,
        identity.groups,
        missing.join("\n")
    );
    Err(Status::forbidden(kind, name, &message))
}

fn aggregates(role: &Value) -> bool {
    role.pointer("/aggregationRule/clusterRoleSelectors")
        .and_then(Value::as_array)
        .is_some_and(|selectors| !selectors.is_empty())
}

fn wildcard_rule() -> Rule {
    let all = || vec!["*".to_owned()];
    Rule {
        verbs: all(),
        api_groups: all(),
        resources: all(),
        ..Rule::default()
    }
}

fn is_authorized(
    review: &Review<'_>,
    verb: &str,
    resource: &str,
    namespace: Option<&str>,
    name: &str,
) -> bool {
    let attributes = Attributes {
        verb,
        group: kinds::ROLE.group(),
        resource,
        namespace,
        name,
        ..Attributes::default()
    };
    review.is_authorized(&attributes)
}

/// Returns true if the RBAC rules in `owned`, which a user holds, include every permission of the rule `granted`.
pub(crate) fn covered(owned: &[Rule], granted: &Rule) -> bool {
    let any = [String::new()];
    let names: &[String] = if granted.resource_names.is_empty() {
        &any
    } else {
        &granted.resource_names
    };
    granted.verbs.iter().all(|verb| {
        let resources = granted.api_groups.iter().all(|group| {
            granted.resources.iter().all(|resource| {
                names.iter().all(|name| {
                    owned
                        .iter()
                        .any(|rule| covers(rule, verb, group, resource, name))
                })
            })
        });
        let paths = granted.non_resource_urls.iter().all(|path| {
            owned.iter().any(|rule| {
                has(&rule.verbs, verb)
                    && rule
                        .non_resource_urls
                        .iter()
                        .any(|pattern| path_matches(pattern, path))
            })
        });
        resources && paths
    })
}

fn has(list: &[String], value: &str) -> bool {
    list.iter().any(|one| one == "*" || one == value)
}

fn covers(rule: &Rule, verb: &str, group: &str, resource: &str, name: &str) -> bool {
    let resource_covered = rule.resources.iter().any(|owned| {
        owned == "*"
            || owned == resource
            || owned.strip_prefix("*/").is_some_and(|part| {
                resource
                    .split_once('/')
                    .is_some_and(|(_, requested)| requested == part)
            })
    });
    let name_covered =
        rule.resource_names.is_empty() || rule.resource_names.iter().any(|owned| owned == name);
    has(&rule.verbs, verb) && has(&rule.api_groups, group) && resource_covered && name_covered
}

fn format_rule(rule: &Rule) -> String {
    let mut parts = Vec::new();
    for (label, list) in [
        ("APIGroups", &rule.api_groups),
        ("Resources", &rule.resources),
        ("ResourceNames", &rule.resource_names),
        ("NonResourceURLs", &rule.non_resource_urls),
        ("Verbs", &rule.verbs),
    ] {
        if !list.is_empty() {
            parts.push(format!("{label}:{list:?}"));
        }
    }
    format!("{{{}}}", parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(verbs: &[&str], groups: &[&str], resources: &[&str], names: &[&str]) -> Rule {
        let list = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect();
        Rule {
            verbs: list(verbs),
            api_groups: list(groups),
            resources: list(resources),
            resource_names: list(names),
            non_resource_urls: Vec::new(),
        }
    }

    #[test]
    fn grant_may_be_covered_by_several_rules() {
        let owned = [
            rule(&["get"], &[""], &["pods"], &[]),
            rule(&["list"], &[""], &["*"], &[]),
        ];
        assert!(covered(
            &owned,
            &rule(&["get", "list"], &[""], &["pods"], &[])
        ));
        assert!(covered(
            &owned,
            &rule(&["list"], &[""], &["secrets", "pods/log"], &[])
        ));
        assert!(!covered(&owned, &rule(&["get"], &[""], &["secrets"], &[])));
        assert!(!covered(&owned, &rule(&["*"], &[""], &["pods"], &[])));
        let named = [rule(&["get"], &[""], &["secrets"], &["a"])];
        assert!(covered(
            &named,
            &rule(&["get"], &[""], &["secrets"], &["a"])
        ));
        assert!(!covered(&named, &rule(&["get"], &[""], &["secrets"], &[])));
    }
}
