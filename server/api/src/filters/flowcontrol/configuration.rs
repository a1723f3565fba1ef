//! Converts FlowSchemas and PriorityLevelConfigurations into the dispatcher's configuration.

use serde_json::Value;
use trireme_flowcontrol::{
    Configuration, Distinguisher, LevelSpec, LimitResponse, PathRule, ResourceRule, Rule, Schema,
    Shares, Subject,
};
use trireme_model::kinds::FLOW_SCHEMA;
use trireme_model::{flowcontrol, meta};
use trireme_state::KeyValue;

/// Builds the configuration from the stored FlowSchemas and PriorityLevelConfigurations. Uses the bootstrap defaults if
/// no objects are stored yet, and adds the mandatory `exempt` and `catch-all` objects if they are missing.
pub(super) fn configuration(kvs: &[KeyValue]) -> Configuration {
    let read = kvs.iter().map(|kv| serde_json::from_slice(&kv.value));
    let mut objects: Vec<Value> = read.filter_map(Result::ok).collect();
    let is_new = objects.is_empty();
    for builtin in flowcontrol::objects() {
        let same = |object: &Value| {
            meta::kind(object) == meta::kind(&builtin) && meta::name(object) == meta::name(&builtin)
        };
        let needed = is_new || flowcontrol::is_mandatory(meta::name(&builtin));
        if needed && !objects.iter().any(same) {
            objects.push(builtin);
        }
    }
    let mut configuration = Configuration::default();
    for object in &objects {
        if meta::kind(object) == FLOW_SCHEMA.kind() {
            configuration.schemas.push(schema(object));
        } else {
            configuration.levels.push(level(object));
        }
    }
    configuration
}

fn text(value: &Value, field: &str) -> String {
    value[field].as_str().unwrap_or_default().to_owned()
}

fn strings(value: &Value, field: &str) -> Vec<String> {
    let texts = items(value, field).iter();
    texts.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn items<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    value[field].as_array().map_or(&[], Vec::as_slice)
}

fn number(value: &Value, field: &str) -> Option<u64> {
    value[field].as_u64()
}

fn count(value: &Value, field: &str) -> usize {
    let count = number(value, field).unwrap_or_default();
    usize::try_from(count).unwrap_or(usize::MAX)
}

fn level(object: &Value) -> LevelSpec {
    let spec = &object["spec"];
    let (builtin, response) = match spec["type"].as_str() {
        Some("Exempt") => (&spec["exempt"], LimitResponse::Exempt),
        _ => {
            let limited = &spec["limited"];
            let response = &limited["limitResponse"];
            let queuing = &response["queuing"];
            let response = match response["type"].as_str() {
                Some("Queue") => LimitResponse::Queue {
                    queues: count(queuing, "queues"),
                    hand: count(queuing, "handSize"),
                    length: count(queuing, "queueLengthLimit"),
                },
                _ => LimitResponse::Reject,
            };
            (limited, response)
        }
    };
    LevelSpec {
        name: meta::name(object).to_owned(),
        uid: meta::uid(object).to_owned(),
        shares: Shares {
            nominal: number(builtin, "nominalConcurrencyShares").unwrap_or_default(),
            lendable_percent: number(builtin, "lendablePercent").unwrap_or_default(),
            borrowing_percent: number(builtin, "borrowingLimitPercent"),
        },
        response,
    }
}

fn schema(object: &Value) -> Schema {
    let spec = &object["spec"];
    Schema {
        name: meta::name(object).to_owned(),
        uid: meta::uid(object).to_owned(),
        level: text(&spec["priorityLevelConfiguration"], "name"),
        precedence: spec["matchingPrecedence"].as_i64().unwrap_or_default(),
        distinguisher: match spec["distinguisherMethod"]["type"].as_str() {
            Some("ByUser") => Distinguisher::User,
            Some("ByNamespace") => Distinguisher::Namespace,
            _ => Distinguisher::None,
        },
        rules: items(spec, "rules").iter().map(rule).collect(),
    }
}

fn rule(rule: &Value) -> Rule {
    let resource = |rule: &Value| ResourceRule {
        verbs: strings(rule, "verbs"),
        groups: strings(rule, "apiGroups"),
        resources: strings(rule, "resources"),
        namespaces: strings(rule, "namespaces"),
        cluster_scope: rule["clusterScope"] == true,
    };
    let path = |rule: &Value| PathRule {
        verbs: strings(rule, "verbs"),
        paths: strings(rule, "nonResourceURLs"),
    };
    Rule {
        subjects: items(rule, "subjects").iter().filter_map(subject).collect(),
        resources: items(rule, "resourceRules").iter().map(resource).collect(),
        paths: items(rule, "nonResourceRules").iter().map(path).collect(),
    }
}

fn subject(subject: &Value) -> Option<Subject> {
    match subject["kind"].as_str()? {
        "User" => Some(Subject::User(text(&subject["user"], "name"))),
        "Group" => Some(Subject::Group(text(&subject["group"], "name"))),
        "ServiceAccount" => {
            let account = &subject["serviceAccount"];
            Some(Subject::ServiceAccount {
                namespace: text(account, "namespace"),
                name: text(account, "name"),
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use trireme_flowcontrol::{Dispatcher, Request, Target};

    use super::*;

    /// Classifies a request with the default flow control configuration, and returns the matched FlowSchema and
    /// priority level as `schema/level`. A classification reports only UIDs, so each object's UID is set to its name.
    fn classified(user: &str, groups: &str, verb: &str, target: Target<'_>) -> String {
        let mut configuration = configuration(&[]);
        for level in &mut configuration.levels {
            level.uid = level.name.clone();
        }
        for schema in &mut configuration.schemas {
            schema.uid = schema.name.clone();
        }
        let mut dispatcher = Dispatcher::new(600);
        dispatcher.configure(configuration, 0);
        let groups: Vec<String> = groups.split(' ').map(str::to_owned).collect();
        let request = Request {
            user,
            groups: &groups,
            verb,
            target,
        };
        let classification = dispatcher.arrive(&request, 1, 0).classification;
        format!("{}/{}", classification.schema_uid, classification.level_uid)
    }

    #[test]
    fn default_classification_matches_kubernetes() {
        let of = |group, resource, namespace| Target::Resource {
            group,
            resource,
            subresource: "",
            namespace,
        };
        let pods = of("", "pods", "default");
        let leases = of("coordination.k8s.io", "leases", "kube-node-lease");
        let account = "system:serviceaccount:default:a";
        let accounts = "system:serviceaccounts system:authenticated";
        let system_account = "system:serviceaccount:kube-system:a";
        let node = "system:nodes";
        let eve = "system:authenticated";
        for (user, groups, verb, target, expected) in [
            ("root", "system:masters", "get", pods, "exempt/exempt"),
            (
                "eve",
                eve,
                "get",
                Target::Path("/healthz/ping"),
                "probes/exempt",
            ),
            ("eve", eve, "get", pods, "global-default/global-default"),
            (
                account,
                accounts,
                "list",
                pods,
                "service-accounts/workload-low",
            ),
            (
                system_account,
                accounts,
                "list",
                pods,
                "kube-system-service-accounts/workload-high",
            ),
            (
                system_account,
                accounts,
                "update",
                leases,
                "system-leader-election/leader-election",
            ),
            (
                "system:node:a",
                node,
                "update",
                leases,
                "system-node-high/node-high",
            ),
            ("system:node:a", node, "list", pods, "system-nodes/system"),
        ] {
            assert_eq!(classified(user, groups, verb, target), expected);
        }
    }
}
