//! Defaulting, validation and table columns shared by RoleBinding and ClusterRoleBinding.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use super::GROUP;
use crate::defaulting::{default_text, each, text as field};
use crate::kinds::rules::age;
use crate::printing::Column;
use crate::printing::cells::{list, string};

pub(super) fn default(object: &mut Value) {
    let map = map_mut(object);
    if let Some(Value::Object(role)) = map.get_mut("roleRef") {
        default_text(role, "apiGroup", GROUP);
    }
    for subject in each(Some(map), "subjects") {
        let subject = map_mut(subject);
        if matches!(field(subject, "kind"), "User" | "Group") {
            default_text(subject, "apiGroup", GROUP);
        }
    }
}

pub(super) fn check(object: &Value, namespaced: bool, errors: &mut Errors) {
    let role = &object["roleRef"];
    let group = text(role, "apiGroup");
    if group != GROUP {
        errors.push(FieldError::not_supported(
            "roleRef.apiGroup",
            group,
            &[GROUP],
        ));
    }

    let allowed: &[&str] = if namespaced {
        &["Role", "ClusterRole"]
    } else {
        &["ClusterRole"]
    };
    let role_kind = text(role, "kind");
    if !allowed.contains(&role_kind) {
        errors.push(FieldError::not_supported(
            "roleRef.kind",
            role_kind,
            allowed,
        ));
    }

    let target = text(role, "name");
    if target.is_empty() {
        errors.push(FieldError::required("roleRef.name", ""));
    } else {
        for problem in name::path_segment(target) {
            errors.push(FieldError::invalid("roleRef.name", target, problem));
        }
    }

    for (index, subject) in items(&object["subjects"]).iter().enumerate() {
        self::check_subject(subject, namespaced, &format!("subjects[{index}]"), errors);
    }
}

fn check_subject(subject: &Value, namespaced: bool, path: &str, errors: &mut Errors) {
    let subject_name = text(subject, "name");
    let group = text(subject, "apiGroup");
    if subject_name.is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    }

    match text(subject, "kind") {
        "ServiceAccount" => {
            if !subject_name.is_empty() {
                for problem in name::subdomain(subject_name) {
                    errors.push(FieldError::invalid(
                        format!("{path}.name"),
                        subject_name,
                        problem,
                    ));
                }
            }
            if !group.is_empty() {
                errors.push(FieldError::not_supported(
                    format!("{path}.apiGroup"),
                    group,
                    &[""],
                ));
            }
            if !namespaced && text(subject, "namespace").is_empty() {
                errors.push(FieldError::required(format!("{path}.namespace"), ""));
            }
        }
        "User" | "Group" => {
            if group != GROUP {
                errors.push(FieldError::not_supported(
                    format!("{path}.apiGroup"),
                    group,
                    &[GROUP],
                ));
            }
        }
        other => {
            let allowed = ["ServiceAccount", "User", "Group"];
            errors.push(FieldError::not_supported(
                format!("{path}.kind"),
                other,
                &allowed,
            ));
        }
    }
}

pub(super) fn columns() -> Vec<Column<'static>> {
    vec![
        Column::NAME,
        Column::text("Role", "The role that the binding grants."),
        Column::AGE,
        Column::wide("Users", "The users that the binding grants the role to."),
        Column::wide("Groups", "The groups that the binding grants the role to."),
        Column::wide(
            "ServiceAccounts",
            "The service accounts that the binding grants the role to.",
        ),
    ]
}

pub(super) fn cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    let name = meta::name(object);
    let age = age(object, now);
    let subjects = |kind: &str| {
        let names: Vec<String> = list(object, "subjects")
            .iter()
            .filter(|subject| subject["kind"] == kind)
            .map(|subject| match kind {
                "ServiceAccount" => {
                    format!(
                        "{}/{}",
                        string(subject, "namespace"),
                        string(subject, "name")
                    )
                }
                _ => string(subject, "name").to_string(),
            })
            .collect();
        names.join(", ")
    };
    let role = &object["roleRef"];
    vec![
        name.into(),
        format!("{}/{}", string(role, "kind"), string(role, "name")).into(),
        age,
        subjects("User").into(),
        subjects("Group").into(),
        subjects("ServiceAccount").into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn api_groups_are_defaulted() {
        let mut object = json!({"roleRef": {"kind": "Role", "name": "r"},
            "subjects": [{"kind": "User", "name": "u"}, {"kind": "ServiceAccount", "name": "s", "namespace": "n"}]});
        default(&mut object);
        assert_eq!(object["roleRef"]["apiGroup"], "rbac.authorization.k8s.io");
        assert_eq!(
            object["subjects"][0]["apiGroup"],
            "rbac.authorization.k8s.io"
        );
        assert_eq!(object["subjects"][1].get("apiGroup"), None);
    }
}
