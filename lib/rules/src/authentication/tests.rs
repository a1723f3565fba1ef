//! Tests for AuthenticationConfiguration validation and claim mapping.

use serde_json::{Value, json};

use super::*;

const CLUSTER_ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

const PLAIN: &str = r#"
apiVersion: apiserver.config.k8s.io/v1
kind: AuthenticationConfiguration
jwt:
- issuer:
    url: https://login.example.com
    audiences: [cluster]
  claimMappings:
    username: {claim: sub, prefix: "login:"}
    groups: {claim: roles, prefix: ""}
"#;

const WITH_EXPRESSIONS: &str = r#"
apiVersion: apiserver.config.k8s.io/v1beta1
kind: AuthenticationConfiguration
jwt:
- issuer:
    url: https://login.example.com/realm/
    discoveryURL: https://inside.example.com/about
    audiences: [one, two]
    audienceMatchPolicy: MatchAny
  claimValidationRules:
  - {claim: tenant, requiredValue: red}
  - expression: claims.exp - claims.nbf <= 86400
    message: tokens may last a day
  claimMappings:
    username: {expression: 'claims.name + "@" + claims.tenant'}
    groups: {expression: 'claims.roles.split(",")'}
    uid: {claim: id}
    extra:
    - {key: example.com/tenant, valueExpression: claims.tenant}
  userValidationRules:
  - expression: "!user.username.startsWith('system:')"
    message: that name is the cluster's
  - expression: user.groups.all(group, !group.startsWith('system:'))
anonymous:
  enabled: true
  conditions: [{path: /readyz}]
"#;

fn read(text: &str) -> Configuration {
    Configuration::parse(text, CLUSTER_ISSUER).unwrap_or_else(|errors| panic!("{errors:?}"))
}

fn validation_errors(text: &str) -> String {
    match Configuration::parse(text, CLUSTER_ISSUER) {
        Ok(_) => panic!("expected validation errors for {text}"),
        Err(invalid) => invalid.errors.join("\n"),
    }
}

#[test]
fn claims_map_to_user_and_groups() {
    let configuration = read(PLAIN);
    let issuer = &configuration.issuers[0];
    let url = "https://login.example.com/.well-known/openid-configuration";
    assert_eq!(issuer.discovery_url, url);
    let user = |claims: Value| issuer.user(&claims).map_err(|error| error.to_string());
    let eve = user(json!({"sub": "eve", "roles": ["a", "b"]})).unwrap();
    assert_eq!(eve.name, "login:eve");
    assert_eq!(eve.groups, ["a", "b"]);
    let one = user(json!({"sub": "eve", "roles": "a"})).unwrap();
    assert_eq!(one.groups, ["a"]);
    assert_eq!(user(json!({"sub": "eve"})).unwrap().groups, [""; 0]);
    for invalid in [
        json!({}),
        json!({"sub": 1}),
        json!({"sub": "eve", "roles": [1]}),
    ] {
        assert!(user(invalid.clone()).is_err(), "{invalid}");
    }
    assert!(configuration.anonymous.allows("/version"));
}

#[test]
fn expressions_map_and_validate_users() {
    let configuration = read(WITH_EXPRESSIONS);
    let issuer = &configuration.issuers[0];
    assert_eq!(issuer.discovery_url, "https://inside.example.com/about");
    let claims =
        json!({"tenant": "red", "name": "eve", "id": "7", "roles": "a,b", "nbf": 0, "exp": 3600});
    let eve = issuer.user(&claims).unwrap();
    let expected = User {
        name: "eve@red".to_owned(),
        uid: "7".to_owned(),
        groups: vec!["a".to_owned(), "b".to_owned()],
        extra: vec![("example.com/tenant".to_owned(), vec!["red".to_owned()])],
    };
    assert_eq!(eve, expected);
    let rejection = |field: &str, value: Value| {
        let mut claims = claims.clone();
        claims[field] = value;
        issuer.user(&claims).unwrap_err().to_string()
    };
    assert!(rejection("tenant", json!("blue")).contains("tenant"));
    assert_eq!(rejection("exp", json!(90_000)), "tokens may last a day");
    assert_eq!(
        rejection("name", json!("system:admin")),
        "that name is the cluster's"
    );
    let masters = rejection("roles", json!("system:masters"));
    assert!(masters.contains("user.groups.all"), "{masters}");
    assert!(!configuration.anonymous.allows("/version"));
    assert!(configuration.anonymous.allows("/readyz"));
}

#[test]
fn email_must_be_verified() {
    let by_email = PLAIN.replace("claim: sub", "claim: email");
    let configuration = read(&by_email);
    let user = |claims: Value| {
        configuration.issuers[0]
            .user(&claims)
            .map_err(|error| error.to_string())
    };
    assert!(user(json!({"email": "eve@example.com"})).is_ok());
    assert!(user(json!({"email": "eve@example.com", "email_verified": true})).is_ok());
    assert!(user(json!({"email": "eve@example.com", "email_verified": false})).is_err());
    let mapping = "{claim: sub, prefix: \"login:\"}";
    let unverified = PLAIN.replace(mapping, "{expression: claims.email}");
    assert!(validation_errors(&unverified).contains("claims.email_verified must be used"));
    let verified = "{expression: 'claims.?email_verified.orValue(true) ? claims.email : \"\"'}";
    read(&PLAIN.replace(mapping, verified));
}

#[test]
fn invalid_configuration_is_rejected_by_field() {
    for (old, new, expected) in [
        (
            "config.k8s.io/v1",
            "config.k8s.io/v9",
            "apiVersion: Unsupported value",
        ),
        (
            "url: https:",
            "url: http:",
            "jwt[0].issuer.url: Invalid value",
        ),
        (
            "url: https://login.example.com",
            "url: ''",
            "jwt[0].issuer.url: Required value",
        ),
        (
            "https://login.example.com",
            CLUSTER_ISSUER,
            "disallowed issuers",
        ),
        ("[cluster]", "[]", "jwt[0].issuer.audiences: Required value"),
        (
            "[cluster]",
            "[a, b]",
            "audienceMatchPolicy must be MatchAny",
        ),
        ("audiences:", "audience:", "unknown field `audience`"),
        (
            ", prefix: \"login:\"",
            "",
            "username.prefix: Required value",
        ),
        (
            "{claim: sub, prefix: \"login:\"}",
            "{}",
            "username: Required value",
        ),
        (
            "{claim: sub, prefix: \"login:\"}",
            "{expression: claims.}",
            "compilation failed",
        ),
        (
            "{claim: roles, prefix: \"\"}",
            "{claim: a, expression: b}",
            "can't both be set",
        ),
    ] {
        let text = PLAIN.replacen(old, new, 1);
        assert_ne!(text, PLAIN, "{old}");
        let found = validation_errors(&text);
        assert!(found.contains(expected), "{expected:?} is not in {found:?}");
    }

    let rule = "  userValidationRules: [{expression: user.username}]\n";
    let found = validation_errors(&(PLAIN.to_owned() + rule));
    assert!(found.contains("must evaluate to bool"), "{found}");
    let disabled = "anonymous: {enabled: false, conditions: [{path: /x}]}\n";
    let found = validation_errors(&(PLAIN.to_owned() + disabled));
    assert!(found.contains("anonymous.conditions"), "{found}");
    let no_anonymous = read(&(PLAIN.to_owned() + "anonymous: {enabled: false}\n"));
    assert!(!no_anonymous.anonymous.allows("/readyz"));
}
