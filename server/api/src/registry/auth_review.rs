//! Authentication and authorization reviews: TokenReview, SubjectAccessReview and their self and local variants. They
//! are evaluated but never stored.

use serde_json::{Value, json};
use trireme_model::kinds::{self, Kind};
use trireme_model::meta;
use trireme_model::status::{FieldError, Status};
use trireme_rules::{schema, validate};

use crate::auth::authenticate;
use crate::registry::verb::Caller;
use crate::registry::verb::create::{check_type, set_request_namespace};
use crate::request::attributes::Attributes;
use crate::request::identity::{Identity, user_info};
use crate::request::route::Target;
use crate::request::selectors::Selectors;
use crate::request::{clock, offload};
use crate::storage::store::Freshness;

pub(crate) async fn evaluate(
    caller: &Caller<'_>,
    target: &Target,
    mut review: Value,
) -> Result<Value, Status> {
    let kind = &target.kind;
    caller.authorize("create", target, None).await?;
    check_type(kind, &review)?;
    schema::check(kind, &mut review, schema::FieldValidation::Ignore)?;
    let spec = review.get("spec").cloned().unwrap_or_default();
    let mut response = json!({
        "kind": kind.kind(),
        "apiVersion": kind.api_version(),
        "metadata": { "creationTimestamp": null },
    });
    if *kind == *kinds::SELF_SUBJECT_REVIEW {
        response["metadata"]["creationTimestamp"] = meta::timestamp(clock::now()).into();
        response["status"] = json!({ "userInfo": user_info(caller.identity) });
    } else if *kind == *kinds::SELF_SUBJECT_ACCESS_REVIEW {
        validate_review(kind, &review)?;
        response["status"] = decide(caller, kind, caller.identity, &spec).await?;
        response["spec"] = spec;
    } else if *kind == *kinds::TOKEN_REVIEW {
        if let Some(error) = validate::create(kind, &review).pop() {
            return Err(Status::bad_request(error.detail));
        }
        response["status"] = review_token(caller, &spec).await?;
        response["spec"] = spec;
    } else if *kind == *kinds::SUBJECT_ACCESS_REVIEW || *kind == *kinds::LOCAL_SUBJECT_ACCESS_REVIEW
    {
        if *kind == *kinds::LOCAL_SUBJECT_ACCESS_REVIEW {
            set_request_namespace(target, &mut review)?;
            response["metadata"]["namespace"] = target.namespace().into();
        }
        validate_review(kind, &review)?;
        let identity = subject(&spec);
        response["status"] = decide(caller, kind, &identity, &spec).await?;
        response["spec"] = spec;
    } else if *kind == *kinds::SELF_SUBJECT_RULES_REVIEW {
        let namespace = spec
            .get("namespace")
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_owned();
        if namespace.is_empty() {
            return Err(Status::bad_request("no namespace on request"));
        }
        response["status"] = rules(caller, &namespace);
        response["spec"] = spec;
    } else {
        return Err(Status::method_not_allowed_here());
    }
    Ok(response)
}

fn validate_review(kind: &Kind, review: &Value) -> Result<(), Status> {
    let errors = validate::create(kind, review);
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid(kind, "", errors)),
    }
}

/// Evaluates a TokenReview. The token must be valid for one of the requested audiences, or for the API server if none
/// is given.
async fn review_token(caller: &Caller<'_>, spec: &Value) -> Result<Value, Status> {
    let registry = caller.registry;
    let requested: Vec<&str> = spec["audiences"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    let accepted = match requested.is_empty() {
        true => vec![registry.authenticator.token_key.issuer()],
        false => requested,
    };
    let token = spec["token"].as_str().unwrap_or_default();
    let Some(claims) = registry
        .authenticator
        .token_key
        .verify(token, &accepted, clock::now())
    else {
        // Bootstrap and OIDC tokens are valid only for the API server's audience.
        let api_audience = registry.authenticator.token_key.issuer();
        let user = match accepted.contains(&api_audience) {
            true => {
                authenticate::authenticate_bootstrap_or_oidc(&registry.authenticator, token).await?
            }
            false => None,
        };
        return Ok(match user {
            Some(identity) => json!({
                "authenticated": true,
                "user": user_info(&identity),
                "audiences": [api_audience],
            }),
            None => json!({ "user": {}, "error": "invalid bearer token" }),
        });
    };
    registry.store.ensure_fresh(Freshness::Linearizable).await?;
    Ok(match claims.identity(&registry.store) {
        Some(identity) => json!({
            "authenticated": true,
            "user": user_info(&identity),
            "audiences": accepted.into_iter().filter(|audience| claims.is_for(audience)).collect::<Vec<_>>(),
        }),
        None => {
            json!({ "user": {}, "error": "the token's service account or bound object no longer exists" })
        }
    })
}

fn subject(spec: &Value) -> Identity {
    let user = spec.get("user").and_then(Value::as_str).unwrap_or("");
    let groups: Vec<String> = spec
        .get("groups")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(|group| group.as_str().map(str::to_owned))
        .collect();
    // Evaluate the access review for exactly the user and groups in its spec. Do not add implicit groups such as
    // `system:authenticated`.
    Identity {
        user: user.to_owned(),
        uid: spec["uid"].as_str().unwrap_or_default().to_owned(),
        groups,
        extra: serde_json::from_value(spec["extra"].clone()).unwrap_or_default(),
    }
}

async fn decide(
    caller: &Caller<'_>,
    kind: &Kind,
    identity: &Identity,
    spec: &Value,
) -> Result<Value, Status> {
    if identity.node().is_some() {
        // The Node authorizer's graph can only be loaded off the async runtime.
        offload::leave_runtime().await;
    }
    let resource = spec
        .get("resourceAttributes")
        .filter(|attributes| attributes.is_object());
    let path = spec
        .get("nonResourceAttributes")
        .filter(|attributes| attributes.is_object());
    let text = |attributes: &'_ Value, field: &str| -> String {
        attributes
            .get(field)
            .and_then(Value::as_str)
            .unwrap_or("")
            .to_owned()
    };

    let decision = match (resource, path) {
        (Some(requested), None) => {
            let verb = text(requested, "verb");
            let group = text(requested, "group");
            let version = text(requested, "version");
            let resource = text(requested, "resource");
            let subresource = text(requested, "subresource");
            let namespace = text(requested, "namespace");
            let name = text(requested, "name");
            let selectors = Selectors::from_review(requested);
            let attributes = Attributes {
                verb: &verb,
                group: &group,
                version: &version,
                resource: &resource,
                subresource: &subresource,
                namespace: (!namespace.is_empty()).then_some(namespace.as_str()),
                name: &name,
                path: None,
                field_selector: None,
                label_selector: None,
                untyped_selectors: Some(&selectors),
                is_network_view: false,
            };
            caller
                .registry
                .authorizer
                .decide(identity, &attributes)
                .await
        }
        (None, Some(requested)) => {
            let verb = text(requested, "verb");
            let path = text(requested, "path");
            let attributes = Attributes {
                verb: &verb,
                path: Some(&path),
                ..Attributes::default()
            };
            caller
                .registry
                .authorizer
                .decide(identity, &attributes)
                .await
        }
        _ => {
            let error = FieldError::invalid(
                "spec.resourceAttributes",
                Value::Null,
                "exactly one of nonResourceAttributes or resourceAttributes must be specified",
            );
            return Err(Status::invalid(kind, "", vec![error]));
        }
    };

    let mut status = json!({ "allowed": decision.allowed });
    if decision.denied {
        status["denied"] = true.into();
    }
    if let Some(error) = decision.error {
        status["evaluationError"] = error.into();
    }
    if !decision.reason.is_empty() {
        status["reason"] = decision.reason.into();
    }
    Ok(status)
}

fn rules(caller: &Caller<'_>, namespace: &str) -> Value {
    let mut resource_rules = Vec::new();
    let mut path_rules = Vec::new();
    let authorizer = &caller.registry.authorizer;
    let sources = authorizer.rule_sources();
    if caller.identity.is_master() || sources.always_allow {
        resource_rules.push(json!({ "verbs": ["*"], "apiGroups": ["*"], "resources": ["*"] }));
        path_rules.push(json!({ "verbs": ["*"], "nonResourceURLs": ["*"] }));
    }

    let rbac_rules = match sources.rbac {
        true => authorizer
            .policy()
            .rules_of(caller.identity, Some(namespace)),
        false => Vec::new(),
    };
    for rule in rbac_rules {
        if !rule.resources.is_empty() {
            let mut entry = json!({
                "verbs": rule.verbs,
                "apiGroups": rule.api_groups,
                "resources": rule.resources,
            });
            if !rule.resource_names.is_empty() {
                entry["resourceNames"] = json!(rule.resource_names);
            }
            resource_rules.push(entry);
        }
        if !rule.non_resource_urls.is_empty() {
            path_rules
                .push(json!({ "verbs": rule.verbs, "nonResourceURLs": rule.non_resource_urls }));
        }
    }

    let mut status = json!({
        "resourceRules": resource_rules,
        "nonResourceRules": path_rules,
        "incomplete": sources.webhook,
    });
    if sources.webhook {
        status["evaluationError"] =
            "webhook authorizer does not support user rule resolution".into();
    }
    status
}
