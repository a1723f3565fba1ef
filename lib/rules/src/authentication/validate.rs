//! Validates an AuthenticationConfiguration with Kubernetes' error messages, and compiles its CEL expressions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use trireme_cel::{Field, ListSemantics, Program, Shape, ShapeKind, Type};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{is_bundle, name};

use super::file::{ClaimRule, Extra, File, Jwt, Mapping, UserRule};
use super::{Anonymous, Configuration, Issuer, Rule, Source, VERSIONS};

/// Maximum number of issuers in a configuration.
const MAX_ISSUERS: usize = 64;
const BOTH_SET_MESSAGE: &str = "claim and expression can't both be set";

/// The CEL type of the `user` variable.
pub(super) static USER: LazyLock<Arc<Shape>> = LazyLock::new(|| {
    let text = || Shape::of(ShapeKind::String);
    let texts = || Shape::of(ShapeKind::List(Arc::new(text()), ListSemantics::Atomic));
    let fields = [
        ("username", text()),
        ("uid", text()),
        ("groups", texts()),
        ("extra", Shape::of(ShapeKind::Map(Arc::new(texts())))),
    ];
    let fields = fields.map(|(name, shape)| {
        let field = Field {
            name: name.to_owned(),
            shape: Arc::new(shape),
        };
        (name.to_owned(), field)
    });
    Arc::new(Shape::of(ShapeKind::Object(BTreeMap::from(fields))))
});

pub(super) fn configuration(
    file: File,
    cluster_issuer: &str,
    errors: &mut Errors,
) -> Configuration {
    if !VERSIONS.contains(&file.api_version.as_str()) {
        let actual = file.api_version.as_str();
        errors.push(FieldError::not_supported("apiVersion", actual, &VERSIONS));
    }
    if file.kind != "AuthenticationConfiguration" {
        let supported = ["AuthenticationConfiguration"];
        errors.push(FieldError::not_supported(
            "kind",
            file.kind.as_str(),
            &supported,
        ));
    }

    if file.jwt.len() > MAX_ISSUERS {
        errors.push(FieldError::too_many("jwt", file.jwt.len(), MAX_ISSUERS));
        return Configuration::default();
    }
    let anonymous = match file.anonymous {
        None => Anonymous::AllPaths,
        Some(anonymous) => {
            let paths = anonymous
                .conditions
                .into_iter()
                .map(|condition| condition.path);
            let paths: Vec<String> = paths.collect();
            if !anonymous.enabled && !paths.is_empty() {
                errors.push(FieldError::invalid(
                    "anonymous.conditions",
                    paths.clone(),
                    "enabled should be set to true when conditions are defined",
                ));
            }
            match anonymous.enabled && paths.is_empty() {
                true => Anonymous::AllPaths,
                false => Anonymous::Paths(paths),
            }
        }
    };

    let mut urls = BTreeSet::new();
    let mut discovery_urls = BTreeSet::new();
    let mut issuers = Vec::new();
    for (index, jwt) in file.jwt.into_iter().enumerate() {
        let path = format!("jwt[{index}]");
        let url = jwt.issuer.url.clone();
        let discovery_url = jwt.issuer.discovery_url.clone();
        issuers.push(issuer(jwt, cluster_issuer, &path, errors));
        if !urls.insert(url.clone()) {
            errors.push(FieldError::duplicate(format!("{path}.issuer.url"), url));
        }
        if !discovery_url.is_empty() && !discovery_urls.insert(discovery_url.clone()) {
            let path = format!("{path}.issuer.discoveryURL");
            errors.push(FieldError::duplicate(path, discovery_url));
        }
    }
    Configuration { issuers, anonymous }
}

fn issuer(jwt: Jwt, cluster_issuer: &str, path: &str, errors: &mut Errors) -> Issuer {
    let Jwt {
        issuer,
        claim_validation_rules,
        claim_mappings,
        user_validation_rules,
    } = jwt;
    let issuer_field = |field: &str| format!("{path}.issuer.{field}");
    match issuer.url.as_str() {
        "" => errors.push(FieldError::required(issuer_field("url"), "")),
        url if url == cluster_issuer => {
            let detail =
                format!("URL must not overlap with disallowed issuers: [{cluster_issuer}]");
            errors.push(FieldError::invalid(issuer_field("url"), url, detail));
        }
        url => validate_https_url(url, &issuer_field("url"), errors),
    }

    let discovery_url = match issuer.discovery_url.as_str() {
        "" => {
            let base = issuer.url.trim_end_matches('/');
            format!("{base}/.well-known/openid-configuration")
        }
        url => {
            if url.trim_end_matches('/') == issuer.url.trim_end_matches('/') {
                let detail = "discoveryURL must be different from URL";
                errors.push(FieldError::invalid(
                    issuer_field("discoveryURL"),
                    url,
                    detail,
                ));
            }
            validate_https_url(url, &issuer_field("discoveryURL"), errors);
            url.to_owned()
        }
    };
    audiences(
        &issuer.audiences,
        &issuer.audience_match_policy,
        path,
        errors,
    );

    let ca_bundle = issuer.certificate_authority;
    if !ca_bundle.is_empty() && !is_bundle(&STANDARD.encode(&ca_bundle)) {
        let detail = "data does not contain any valid RSA or ECDSA certificates";
        let path = issuer_field("certificateAuthority");
        errors.push(FieldError::invalid(path, "<omitted>", detail));
    }

    if !issuer.egress_selector_type.is_empty() {
        let detail = "egress selectors are not supported; remove this field";
        errors.push(FieldError::forbidden(
            issuer_field("egressSelectorType"),
            detail,
        ));
    }

    let path = |field: &str| format!("{path}.{field}");
    let rules = path("claimValidationRules");
    let (required, claims) = claim_rules(claim_validation_rules, &rules, errors);
    let users = user_rules(user_validation_rules, &path("userValidationRules"), errors);
    let mappings = path("claimMappings");
    let source = |mapping, field: &str, errors: &mut Errors| {
        source(mapping, field, &format!("{mappings}.{field}"), errors)
    };
    let username_expression = claim_mappings.username.expression.clone();
    let username = source(claim_mappings.username, "username", errors);
    let groups = source(claim_mappings.groups, "groups", errors);
    let uid = source(claim_mappings.uid, "uid", errors);
    let extra = extra(claim_mappings.extra, &format!("{mappings}.extra"), errors);
    if let Source::Expression(program) = &username {
        let others = extra.iter().map(|(_, program)| program);
        let mut all = others.chain(claims.iter().map(|rule| &rule.program));
        let verified = |program: &Program| program.reads("claims", "email_verified");
        if program.reads("claims", "email") && !verified(program) && !all.any(verified) {
            errors.push(FieldError::invalid(
                format!("{mappings}.username.expression"),
                username_expression,
                "claims.email_verified must be used in claimMappings.username.expression or claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in claimMappings.username.expression",
            ));
        }
    }

    Issuer {
        url: issuer.url,
        discovery_url,
        certificate_authority: ca_bundle,
        audiences: issuer.audiences,
        required_claims: required,
        claim_rules: claims,
        username,
        groups,
        uid,
        extra,
        user_rules: users,
    }
}

/// Validates that a URL is a plain HTTPS URL without credentials, query or fragment.
fn validate_https_url(url: &str, path: &str, errors: &mut Errors) {
    let mut reject = |detail: &str| errors.push(FieldError::invalid(path, url, detail));
    let Some(rest) = url.strip_prefix("https://") else {
        return reject("URL scheme must be https");
    };
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let host = rest.split('/').next().unwrap_or_default();
    if host.is_empty() {
        reject("URL must name a host");
    }
    if host.contains('@') {
        reject("URL must not contain a username or password");
    }
    if !query.is_empty() {
        reject("URL must not contain a query");
    }
    if !fragment.is_empty() {
        reject("URL must not contain a fragment");
    }
}

fn audiences(audiences: &[String], policy: &str, path: &str, errors: &mut Errors) {
    let all = format!("{path}.issuer.audiences");
    if audiences.is_empty() {
        let detail = format!("at least one {all} is required");
        errors.push(FieldError::required(all, detail));
        return;
    }
    for (index, audience) in audiences.iter().enumerate() {
        let path = format!("{all}[{index}]");
        if audience.is_empty() {
            errors.push(FieldError::required(path.as_str(), ""));
        }
        if audiences[..index].contains(audience) {
            errors.push(FieldError::duplicate(path, audience.as_str()));
        }
    }
    let detail = match (audiences.len(), policy) {
        (_, "MatchAny") | (1, "") => return,
        (1, _) => "audienceMatchPolicy must be empty or MatchAny for single audience",
        _ => "audienceMatchPolicy must be MatchAny for multiple audiences",
    };
    let path = format!("{path}.issuer.audienceMatchPolicy");
    errors.push(FieldError::invalid(path, policy, detail));
}

/// Validates an issuer's `claimValidationRules`. Returns two lists: the `(claim, required value)` pairs, and the
/// compiled rules that use a CEL expression.
fn claim_rules(
    rules: Vec<ClaimRule>,
    path: &str,
    errors: &mut Errors,
) -> (Vec<(String, String)>, Vec<Rule>) {
    let mut required: Vec<(String, String)> = Vec::new();
    let mut compiled = Vec::new();
    let mut seen = BTreeSet::new();
    for (index, rule) in rules.into_iter().enumerate() {
        let path = format!("{path}[{index}]");
        match (rule.claim.is_empty(), rule.expression.is_empty()) {
            (false, false) => errors.push(FieldError::invalid(path, rule.claim, BOTH_SET_MESSAGE)),
            (true, true) => {
                errors.push(FieldError::required(
                    path,
                    "claim or expression is required",
                ));
            }
            (false, true) => {
                if !rule.message.is_empty() {
                    errors.push(FieldError::invalid(
                        format!("{path}.message"),
                        rule.message,
                        "may not be specified when claim is set",
                    ));
                }
                if required.iter().any(|(claim, _)| *claim == rule.claim) {
                    let path = format!("{path}.claim");
                    errors.push(FieldError::duplicate(path, rule.claim.as_str()));
                }
                required.push((rule.claim, rule.required_value));
            }
            (true, false) => {
                if !rule.required_value.is_empty() {
                    errors.push(FieldError::invalid(
                        format!("{path}.requiredValue"),
                        rule.required_value,
                        "may not be specified when expression is set",
                    ));
                }
                let path = format!("{path}.expression");
                if !seen.insert(rule.expression.clone()) {
                    errors.push(FieldError::duplicate(path, rule.expression));
                    continue;
                }
                let program = compile_predicate(&rule.expression, &path, false, errors);
                compiled.extend(
                    program.map(|program| new_rule(program, rule.message, rule.expression)),
                );
            }
        }
    }
    (required, compiled)
}

fn user_rules(rules: Vec<UserRule>, path: &str, errors: &mut Errors) -> Vec<Rule> {
    let mut compiled = Vec::new();
    let mut seen = BTreeSet::new();
    for (index, rule) in rules.into_iter().enumerate() {
        let path = format!("{path}[{index}].expression");
        if rule.expression.is_empty() {
            errors.push(FieldError::required(path, ""));
        } else if !seen.insert(rule.expression.clone()) {
            errors.push(FieldError::duplicate(path, rule.expression));
        } else {
            let program = compile_predicate(&rule.expression, &path, true, errors);
            compiled
                .extend(program.map(|program| new_rule(program, rule.message, rule.expression)));
        }
    }
    compiled
}

fn new_rule(program: Program, message: String, expression: String) -> Rule {
    let message = match message.is_empty() {
        true => format!("validation expression '{expression}' failed"),
        false => message,
    };
    Rule { program, message }
}

fn source(mapping: Mapping, field: &str, path: &str, errors: &mut Errors) -> Source {
    let Mapping {
        claim,
        prefix,
        expression,
    } = mapping;
    let has_prefix = field != "uid";
    match (claim.is_empty(), expression.is_empty()) {
        (false, false) => errors.push(FieldError::invalid(path, "", BOTH_SET_MESSAGE)),
        (true, true) if field == "username" => {
            errors.push(FieldError::required(
                path,
                "claim or expression is required",
            ));
        }
        (true, true) => {}
        (false, true) => {
            if has_prefix && prefix.is_none() {
                errors.push(FieldError::required(
                    format!("{path}.prefix"),
                    "prefix is required when claim is set. It can be set to an empty string to disable prefixing",
                ));
            }
            if !has_prefix && prefix.is_some() {
                let path = format!("{path}.prefix");
                errors.push(FieldError::forbidden(
                    path,
                    "a prefix is not supported for uid",
                ));
            }
            return Source::Claim {
                name: claim,
                prefix: prefix.unwrap_or_default(),
            };
        }
        (true, false) => {
            if let Some(prefix) = prefix {
                errors.push(FieldError::invalid(
                    format!("{path}.prefix"),
                    prefix,
                    "may not be specified when expression is set",
                ));
            }
            let path = format!("{path}.expression");
            if let Some(program) = compile(&expression, &path, false, errors) {
                return Source::Expression(program);
            }
        }
    }
    Source::Unset
}

fn extra(extra: Vec<Extra>, path: &str, errors: &mut Errors) -> Vec<(String, Program)> {
    let mut compiled: Vec<(String, Program)> = Vec::new();
    let mut seen = BTreeSet::new();
    for (
        index,
        Extra {
            key,
            value_expression,
        },
    ) in extra.into_iter().enumerate()
    {
        let path = format!("{path}[{index}]");
        extra_key(&key, &format!("{path}.key"), errors);
        if !seen.insert(key.clone()) {
            errors.push(FieldError::duplicate(format!("{path}.key"), key));
            continue;
        }
        let path = format!("{path}.valueExpression");
        if value_expression.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        let program = compile(&value_expression, &path, false, errors);
        compiled.extend(program.map(|program| (key, program)));
    }
    compiled
}

/// Validates the key of an entry in `claimMappings.extra`. It must be a lowercase, domain-prefixed path such as
/// `example.com/team`.
fn extra_key(key: &str, path: &str, errors: &mut Errors) {
    for problem in name::domain_path(key) {
        errors.push(FieldError::invalid(path, key, problem));
    }
    if key.chars().any(char::is_uppercase) {
        errors.push(FieldError::invalid(path, key, "must be lowercase"));
    }
    let (domain, _) = key.split_once('/').unwrap_or_default();
    let is_within = |of: &str| domain == of || domain.ends_with(&format!(".{of}"));
    if is_within("k8s.io") || is_within("kubernetes.io") {
        let detail = "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use";
        errors.push(FieldError::invalid(path, key, detail));
    }
}

/// Compiles an expression that must evaluate to a boolean.
fn compile_predicate(
    expression: &str,
    path: &str,
    is_user_rule: bool,
    errors: &mut Errors,
) -> Option<Program> {
    let program = compile(expression, path, is_user_rule, errors)?;
    if matches!(program.result(), Type::Bool) {
        return Some(program);
    }
    let detail = "must evaluate to bool";
    errors.push(FieldError::invalid(path, expression, detail));
    None
}

/// Compiles an expression over the `user` variable if `is_user_rule` is true, and over `claims` otherwise.
fn compile(
    expression: &str,
    path: &str,
    is_user_rule: bool,
    errors: &mut Errors,
) -> Option<Program> {
    let variable = match is_user_rule {
        true => ("user", Type::Object(USER.clone())),
        false => ("claims", Type::map(Type::String, Type::Dyn)),
    };
    match Program::compile(expression, &USER, &[variable]) {
        Ok(program) => Some(program),
        Err(error) => {
            let detail = format!("compilation failed: {error}");
            errors.push(FieldError::invalid(path, expression, detail));
            None
        }
    }
}
