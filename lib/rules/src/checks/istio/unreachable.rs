//! Warns about VirtualService routes that are unreachable because earlier routes match all their requests.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;
use trireme_model::istio::{HttpMatchRequest, VirtualServiceSpec};
use trireme_model::status::abbreviated;

use super::{Report, item_path};

pub fn check(spec: &VirtualServiceSpec, report: &mut Report) {
    let http: Vec<Rule> = spec
        .http
        .iter()
        .enumerate()
        .map(|(index, route)| {
            let display_name = |name: &str, index: usize| match name {
                "" => format!("#{index}"),
                name => format!("{:?}", abbreviated(name)),
            };
            Rule {
                name: display_name(&route.name, index),
                matches: route
                    .r#match
                    .iter()
                    .enumerate()
                    .map(|(index, condition)| {
                        let unnamed = HttpMatchRequest {
                            name: String::new(),
                            ..condition.clone()
                        };
                        (display_name(&condition.name, index), as_value(&unnamed))
                    })
                    .collect(),
            }
        })
        .collect();
    rules("http", &http, report);

    let tls = spec.tls.iter().map(|route| as_values(&route.r#match));
    rules("tls", &numbered(tls), report);
    let tcp = spec.tcp.iter().map(|route| as_values(&route.r#match));
    rules("tcp", &numbered(tcp), report);
}

struct Rule {
    name: String,
    /// The match conditions of a VirtualService route, each as its display name and its JSON value.
    matches: Vec<(String, Value)>,
}

fn as_value(condition: &impl Serialize) -> Value {
    serde_json::to_value(condition).unwrap_or_default()
}

fn as_values(matches: &[impl Serialize]) -> Vec<Value> {
    matches.iter().map(as_value).collect()
}

fn numbered(routes: impl Iterator<Item = Vec<Value>>) -> Vec<Rule> {
    let number = |(index, value): (usize, Value)| (format!("#{index}"), value);
    routes
        .enumerate()
        .map(|(index, matches)| Rule {
            name: format!("#{index}"),
            matches: matches.into_iter().enumerate().map(number).collect(),
        })
        .collect()
}

fn rules(field: &str, rules: &[Rule], report: &mut Report) {
    let mut seen: BTreeMap<String, &str> = BTreeMap::new();
    let mut catch_all = false;
    for (index, rule) in rules.iter().enumerate() {
        let path = item_path("spec", field, index);
        let mut unused = |reason: &str| {
            let detail = format!("virtualService rule {} not used ({reason})", rule.name);
            report.warn(&path, detail);
        };
        if rule.matches.is_empty() {
            if catch_all {
                unused("only the last rule can have no matches");
            }
            catch_all = true;
            continue;
        }

        if catch_all {
            unused("route without matches defined before");
            continue;
        }
        let mut duplicates = 0;
        for (number, (name, condition)) in rule.matches.iter().enumerate() {
            let condition = condition.to_string();
            match seen.get(&condition) {
                Some(first) => {
                    duplicates += 1;
                    let detail = format!(
                        "virtualService rule {} match {name} is not used (duplicate/overlapping match in rule {first})",
                        rule.name
                    );
                    report.warn(&item_path(&path, "match", number), detail);
                }
                None => {
                    seen.insert(condition, &rule.name);
                }
            }
        }

        if duplicates == rule.matches.len() {
            let detail = format!(
                "virtualService rule {} not used (all matches used by prior rules)",
                rule.name
            );
            report.warn(&path, detail);
        }
    }
}
