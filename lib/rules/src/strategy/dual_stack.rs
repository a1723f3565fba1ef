//! Dual-stack Services: defaults `ipFamilyPolicy` and `ipFamilies` from the cluster's IP families, and rejects families
//! that the cluster does not have. The rules and messages are those of Kubernetes.

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};

use crate::checks::service as validate;

const SINGLE: &str = "SingleStack";
const PREFER: &str = "PreferDualStack";
const REQUIRE: &str = "RequireDualStack";

const POLICY: &str = "spec.ipFamilyPolicy";

/// Returns the IP family of a cluster IP.
fn family_of(address: &str) -> &'static str {
    if address.contains(':') {
        "IPv6"
    } else {
        "IPv4"
    }
}

fn other_family(family: &str) -> &'static str {
    if family == "IPv4" { "IPv6" } else { "IPv4" }
}

/// Defaults `ipFamilyPolicy` and `ipFamilies` of a new or updated Service. Drops the secondary IP family on a downgrade
/// to single-stack. `cluster_families` lists the cluster's IP families, primary first.
///
/// Returns `Ok(false)` if the Service's IP family fields would be invalid in any cluster. Service validation reports
/// those errors later.
pub fn init_ip_families(
    new: &mut Value,
    old: Option<&Value>,
    cluster_families: &[&str],
) -> Result<bool, Errors> {
    let spec = &mut new["spec"];
    if text(spec, "type") == "ExternalName" {
        return Ok(true);
    }
    let before = old.map_or(&Value::Null, |old| &old["spec"]);
    if is_unchanged(spec, before) {
        return Ok(true);
    }

    let has_selector = spec["selector"]
        .as_object()
        .is_some_and(|map| !map.is_empty());
    // A headless Service without a selector has manually managed endpoints, which may be of any IP family.
    let is_selectorless_headless = text(spec, "clusterIP") == "None" && !has_selector;

    // Treat an `ipFamilyPolicy` that is empty both before and after the update as unset. An empty string is invalid,
    // but may have been stored while the Service was of type ExternalName.
    let is_still_empty = spec["ipFamilyPolicy"] == "" && before["ipFamilyPolicy"] == "";
    if spec["ipFamilyPolicy"].is_null() || is_still_empty {
        spec["ipFamilyPolicy"] = if is_selectorless_headless {
            REQUIRE
        } else {
            SINGLE
        }
        .into();
    }

    let mut field_errors = Errors::new();
    validate::ip_families(spec, &mut field_errors);
    if !field_errors.is_empty() {
        return Ok(false);
    }

    let policy = text(spec, "ipFamilyPolicy").to_owned();
    let mut errors = Errors::new();
    let mut reject = |detail: &str| errors.push(FieldError::invalid(POLICY, &*policy, detail));
    for (field, one, many) in [
        ("clusterIPs", "cluster IP", "cluster IPs"),
        ("ipFamilies", "IP family", "IP families"),
    ] {
        let old_count = items(&before[field]).len();
        let new_count = items(&spec[field]).len();
        if policy != SINGLE {
            if (1..old_count).contains(&new_count) {
                reject(&format!(
                    "must be 'SingleStack' to release the secondary {one}"
                ));
            }
        } else if new_count > 1 {
            // On a downgrade to SingleStack, drop the second entry of `clusterIPs` or `ipFamilies` if the client left
            // that list unchanged.
            if spec[field] == before[field] {
                spec[field] = json!([spec[field][0]]);
            } else {
                reject(&format!(
                    "must be 'RequireDualStack' or 'PreferDualStack' when multiple {many} are specified"
                ));
            }
        }
    }

    let mut families: Vec<String> = items(&spec["ipFamilies"])
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect();
    let addresses = items(&spec["clusterIPs"]).iter().filter_map(Value::as_str);
    let addresses = addresses.take_while(|address| *address != "None");
    for (index, address) in addresses.enumerate().skip(families.len()) {
        let family = family_of(address);
        if cluster_families.contains(&family) {
            families.push(family.to_owned());
        } else {
            let detail = format!("{family} is not configured on this cluster");
            let field = format!("spec.clusterIPs[{index}]");
            errors.push(FieldError::invalid(
                field,
                spec["clusterIPs"].clone(),
                detail,
            ));
        }
    }

    if !errors.is_empty() {
        return Err(errors);
    }
    if !is_selectorless_headless {
        if policy == REQUIRE && cluster_families.len() < 2 {
            let detail = "this cluster is not configured for dual-stack services";
            errors.push(FieldError::invalid(POLICY, &*policy, detail));
        }
        for (index, family) in families.iter().enumerate() {
            if !cluster_families.contains(&&**family) {
                let field = format!("spec.ipFamilies[{index}]");
                let detail = "not configured on this cluster";
                errors.push(FieldError::invalid(field, &**family, detail));
            }
        }
        if !errors.is_empty() {
            return Err(errors);
        }
    }

    if families.is_empty() {
        families.extend(cluster_families.first().map(|family| (*family).to_owned()));
    }
    if policy != SINGLE
        && (is_selectorless_headless || cluster_families.len() > 1)
        && let [one] = &families[..]
    {
        let second = other_family(one).to_owned();
        families.push(second);
    }
    spec["ipFamilies"] = families.into();
    Ok(true)
}

/// Returns true if the update changes none of the IP family fields. The Service then keeps its IP families, even if a
/// second IP family has since been added to the cluster.
fn is_unchanged(spec: &Value, before: &Value) -> bool {
    let fields = [
        "type",
        "clusterIP",
        "clusterIPs",
        "ipFamilies",
        "ipFamilyPolicy",
    ];
    let count = items(&before["ipFamilies"]).len();
    let is_complete = match text(before, "ipFamilyPolicy") {
        REQUIRE => count == 2,
        PREFER | SINGLE => count > 0,
        _ => false,
    };
    is_complete && fields.iter().all(|field| spec[*field] == before[*field])
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: &[&str] = &["IPv4", "IPv6"];
    const ONE: &[&str] = &["IPv4"];

    /// Defaults a Service spec with `init_ip_families`. Returns the resulting `ipFamilyPolicy` and `ipFamilies` as
    /// text, or the first error.
    fn outcome(spec: Value, old: Option<Value>, cluster_families: &[&str]) -> String {
        let old = old.map(|old| json!({"spec": old}));
        let mut new = json!({"spec": spec});
        match init_ip_families(&mut new, old.as_ref(), cluster_families) {
            Ok(true) => {
                let spec = &new["spec"];
                let families = items(&spec["ipFamilies"]).iter().filter_map(Value::as_str);
                let families: Vec<&str> = families.collect();
                format!("{} {}", text(spec, "ipFamilyPolicy"), families.join(" "))
            }
            Ok(false) => "invalid".to_owned(),
            Err(errors) => errors[0].to_string(),
        }
    }

    #[test]
    fn defaults_follow_the_cluster_families() {
        let selected = |mut spec: Value| {
            spec["selector"] = json!({"app": "web"});
            spec
        };
        for (spec, one, both) in [
            (json!({}), "SingleStack IPv4", "SingleStack IPv4"),
            (
                json!({"ipFamilyPolicy": "PreferDualStack"}),
                "PreferDualStack IPv4",
                "PreferDualStack IPv4 IPv6",
            ),
            (
                json!({"ipFamilyPolicy": "PreferDualStack", "ipFamilies": ["IPv6"]}),
                "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
                "PreferDualStack IPv6 IPv4",
            ),
            (
                json!({"ipFamilyPolicy": "RequireDualStack"}),
                "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack services",
                "RequireDualStack IPv4 IPv6",
            ),
            (
                json!({"clusterIP": "fd43::5", "clusterIPs": ["fd43::5"]}),
                "spec.clusterIPs[0]: Invalid value: [\"fd43::5\"]: IPv6 is not configured on this cluster",
                "SingleStack IPv6",
            ),
            (
                json!({"clusterIP": "None", "clusterIPs": ["None"]}),
                "SingleStack IPv4",
                "SingleStack IPv4",
            ),
        ] {
            assert_eq!(outcome(selected(spec.clone()), None, ONE), one, "{spec}");
            assert_eq!(outcome(selected(spec.clone()), None, BOTH), both, "{spec}");
        }

        // A headless Service without a selector accepts endpoints of both families.
        let headless = json!({"clusterIP": "None", "clusterIPs": ["None"]});
        assert_eq!(
            outcome(headless.clone(), None, ONE),
            "RequireDualStack IPv4 IPv6"
        );
        assert_eq!(outcome(headless, None, BOTH), "RequireDualStack IPv4 IPv6");
        let external = json!({"type": "ExternalName"});
        assert_eq!(outcome(external, None, BOTH), " ");
    }

    #[test]
    fn dual_stack_requires_an_explicit_policy() {
        let several = outcome(json!({"ipFamilies": ["IPv4", "IPv6"]}), None, BOTH);
        assert!(
            several.contains("when multiple IP families are specified"),
            "{several}"
        );
        let twice = json!({"ipFamilies": ["IPv4", "IPv4"], "ipFamilyPolicy": "PreferDualStack"});
        assert_eq!(outcome(twice, None, BOTH), "invalid");
    }

    fn dual(policy: &str) -> Value {
        json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9", "fd43::9"],
            "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": policy})
    }

    #[test]
    fn policy_change_upgrades_or_downgrades_a_service() {
        let single = json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9"],
            "ipFamilies": ["IPv4"], "ipFamilyPolicy": "SingleStack"});
        let mut upgraded = single.clone();
        upgraded["ipFamilyPolicy"] = PREFER.into();
        let found = outcome(upgraded, Some(single.clone()), BOTH);
        assert_eq!(found, "PreferDualStack IPv4 IPv6");
        let mut downgraded = dual(PREFER);
        downgraded["ipFamilyPolicy"] = SINGLE.into();
        let mut new = json!({"spec": downgraded});
        let old = json!({"spec": dual(PREFER)});
        assert_eq!(init_ip_families(&mut new, Some(&old), BOTH), Ok(true));
        assert_eq!(new["spec"], single);
        // Shortening `clusterIPs` or `ipFamilies` does not by itself downgrade the Service to single-stack.
        for field in ["clusterIPs", "ipFamilies"] {
            let mut shortened = dual(PREFER);
            shortened[field] = json!([shortened[field][0]]);
            let error = outcome(shortened, Some(dual(PREFER)), BOTH);
            assert!(
                error.contains("must be 'SingleStack' to release"),
                "{error}"
            );
        }
    }

    #[test]
    fn assigned_families_survive_cluster_changes() {
        let mut early = dual(PREFER);
        early["clusterIPs"] = json!(["10.43.0.9"]);
        early["ipFamilies"] = json!(["IPv4"]);
        let result = outcome(early.clone(), Some(early), BOTH);
        assert_eq!(result, "PreferDualStack IPv4");
        for policy in [PREFER, REQUIRE] {
            let result = outcome(dual(policy), Some(dual(policy)), ONE);
            assert_eq!(result, format!("{policy} IPv4 IPv6"));
        }
    }
}
