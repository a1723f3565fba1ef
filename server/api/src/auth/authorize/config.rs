//! Structured authorization configuration (`AuthorizationConfiguration` of `apiserver.config.k8s.io`, KEP-3221):
//! validates a file with kube-apiserver's messages, and builds the authorizer chain from it.

mod file;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use trireme_formats::{name, time};
use trireme_model::status::FieldError;

use super::chain::{Chain, Link, Method};
use super::metrics::AuthorizationMetrics;
use super::webhook::conditions::Condition;
use super::webhook::{Client, FailurePolicy, ReviewVersion, Settings, Webhook};

const KIND: &str = "AuthorizationConfiguration";
const VERSIONS: [&str; 3] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];
const TYPES: [&str; 5] = ["AlwaysAllow", "AlwaysDeny", "Node", "RBAC", "Webhook"];

// The limits and defaults of kube-apiserver.
const MAX_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MATCH_CONDITIONS: usize = 64;
const DEFAULT_AUTHORIZED_TTL: Duration = Duration::from_secs(5 * 60);
const DEFAULT_UNAUTHORIZED_TTL: Duration = Duration::from_secs(30);

/// The reason that an AuthorizationConfiguration cannot be applied.
#[derive(Debug, thiserror::Error)]
pub enum InvalidAuthorizationConfig {
    #[error(transparent)]
    Parse(#[from] trireme_yaml::Error),
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Fields(Vec<FieldError>),
    #[error(
        "a reload cannot add or remove the authorizer type {0}; restart the server to apply this change"
    )]
    TypeChanged(&'static str),
}

/// Validates an AuthorizationConfiguration and the kubeconfig files that it refers to, without applying it.
pub fn validate_authorization_config(text: &str) -> Result<(), InvalidAuthorizationConfig> {
    load(text, &Arc::new(AuthorizationMetrics::new())).map(drop)
}

/// Builds the chain that a configuration in YAML or JSON describes. Reads the kubeconfig file of each webhook.
pub(super) fn load(
    text: &str,
    metrics: &Arc<AuthorizationMetrics>,
) -> Result<Chain, InvalidAuthorizationConfig> {
    let file: file::File = trireme_rules::config_file::parse(text)?;
    let mut validator = Validator {
        errors: Vec::new(),
        metrics,
    };
    let links = validator.file(file);
    match validator.errors.is_empty() {
        true => Ok(Chain { links }),
        false => Err(InvalidAuthorizationConfig::Fields(validator.errors)),
    }
}

/// Collects all validation errors. A method that returns `None` has recorded at least one.
struct Validator<'a> {
    errors: Vec<FieldError>,
    metrics: &'a Arc<AuthorizationMetrics>,
}

impl Validator<'_> {
    fn reject<T>(&mut self, error: FieldError) -> Option<T> {
        self.errors.push(error);
        None
    }

    /// Checks that a required field has one of the supported values.
    fn one_of(&mut self, path: &str, value: &str, supported: &[&str]) -> Option<()> {
        match value {
            "" => self.reject(FieldError::required(path, "")),
            _ if supported.contains(&value) => Some(()),
            _ => self.reject(FieldError::not_supported(path, value, supported)),
        }
    }

    fn file(&mut self, file: file::File) -> Vec<Link> {
        self.one_of("apiVersion", &file.api_version, &VERSIONS);
        self.one_of("kind", &file.kind, &[KIND]);
        let authorizers = file.authorizers.unwrap_or_default();
        if authorizers.is_empty() {
            let detail = "at least one authorization mode must be defined";
            self.errors
                .push(FieldError::required("authorizers", detail));
        }

        let mut types = BTreeSet::new();
        let mut names = BTreeSet::new();
        let mut links = Vec::new();
        for (index, authorizer) in authorizers.iter().enumerate() {
            let path = format!("authorizers[{index}]");
            let type_path = format!("{path}.type");
            let type_name = authorizer.r#type.as_str();
            if self.one_of(&type_path, type_name, &TYPES).is_none() {
                continue;
            }
            if type_name != "Webhook" && !types.insert(type_name) {
                self.errors
                    .push(FieldError::duplicate(type_path, type_name));
                continue;
            }
            let is_duplicate = !names.insert(&authorizer.name);
            self.name(&format!("{path}.name"), authorizer, is_duplicate);
            links.extend(self.method(&path, authorizer).map(|method| Link {
                name: authorizer.name.clone(),
                method,
            }));
        }
        links
    }

    fn name(&mut self, path: &str, authorizer: &file::Authorizer, is_duplicate: bool) {
        let name = authorizer.name.as_str();
        let type_name = &authorizer.r#type;
        let expected = type_name.to_lowercase();
        let problems = name::subdomain(name);
        let error = if name.is_empty() {
            FieldError::required(path, "")
        } else if is_duplicate {
            FieldError::duplicate(path, name)
        } else if !problems.is_empty() {
            let detail = format!("authorizer name is invalid: {}", problems.join(", "));
            FieldError::invalid(path, name, detail)
        } else if type_name != "Webhook" && name != expected {
            let detail =
                format!("expected name {expected} for authorizer {type_name} instead of {name}");
            FieldError::invalid(path, name, detail)
        } else {
            return;
        };
        self.errors.push(error);
    }

    fn method(&mut self, path: &str, authorizer: &file::Authorizer) -> Option<Method> {
        let webhook_path = format!("{path}.webhook");
        match (authorizer.r#type.as_str(), &authorizer.webhook) {
            ("Webhook", Some(webhook)) => {
                let webhook = self.webhook(path, &authorizer.name, webhook)?;
                Some(Method::Webhook(Arc::new(webhook)))
            }
            ("Webhook", None) => {
                let detail = "required when type=Webhook";
                self.reject(FieldError::required(webhook_path, detail))
            }
            (_, Some(_)) => {
                let detail = "may only be specified when type=Webhook";
                self.reject(FieldError::invalid(webhook_path, "non-null", detail))
            }
            ("Node", None) => Some(Method::Node),
            ("RBAC", None) => Some(Method::Rbac),
            ("AlwaysAllow", None) => Some(Method::AlwaysAllow),
            (_, None) => Some(Method::AlwaysDeny),
        }
    }

    /// Validates a webhook. As in kube-apiserver, the paths of its fields omit `webhook`.
    fn webhook(&mut self, path: &str, name: &str, webhook: &file::Webhook) -> Option<Webhook> {
        let timeout = self.timeout(&format!("{path}.timeout"), webhook.timeout.as_deref());
        let authorized_ttl = self.ttl(
            &format!("{path}.authorizedTTL"),
            webhook.authorized_ttl.as_deref(),
            DEFAULT_AUTHORIZED_TTL,
        );
        let unauthorized_ttl = self.ttl(
            &format!("{path}.unauthorizedTTL"),
            webhook.unauthorized_ttl.as_deref(),
            DEFAULT_UNAUTHORIZED_TTL,
        );

        let version = webhook.subject_access_review_version.as_str();
        let version_path = format!("{path}.subjectAccessReviewVersion");
        self.one_of(&version_path, version, &["v1", "v1beta1"]);
        self.condition_version(path, webhook);
        let policy = webhook.failure_policy.as_str();
        let policy_path = format!("{path}.failurePolicy");
        self.one_of(&policy_path, policy, &["NoOpinion", "Deny"]);

        let client = self.client(&format!("{path}.connectionInfo"), &webhook.connection_info);
        let conditions = webhook.match_conditions.as_deref().unwrap_or_default();
        let conditions = self.conditions(&format!("{path}.matchConditions"), conditions);

        let if_cached = |is_cached: Option<bool>, ttl: Duration| match is_cached {
            Some(false) => Duration::ZERO,
            _ => ttl,
        };
        let settings = Settings {
            name: name.to_owned(),
            timeout: timeout?,
            authorized_ttl: if_cached(webhook.cache_authorized_requests, authorized_ttl?),
            unauthorized_ttl: if_cached(webhook.cache_unauthorized_requests, unauthorized_ttl?),
            version: match version {
                "v1beta1" => ReviewVersion::V1beta1,
                _ => ReviewVersion::V1,
            },
            failure_policy: match policy {
                "NoOpinion" => FailurePolicy::NoOpinion,
                _ => FailurePolicy::Deny,
            },
            conditions,
        };
        Some(Webhook::new(settings, client?, self.metrics.clone()))
    }

    /// Parses a duration into nanoseconds. A missing duration is zero.
    fn nanoseconds(&mut self, path: &str, text: Option<&str>) -> Option<i64> {
        let Some(text) = text else {
            return Some(0);
        };
        let detail = "must be a duration such as 3s or 5m";
        time::go_duration(text).or_else(|| self.reject(FieldError::invalid(path, text, detail)))
    }

    fn timeout(&mut self, path: &str, text: Option<&str>) -> Option<Duration> {
        match u64::try_from(self.nanoseconds(path, text)?).map(Duration::from_nanos) {
            Ok(timeout) if timeout.is_zero() => self.reject(FieldError::required(path, "")),
            Ok(timeout) if timeout <= MAX_TIMEOUT => Some(timeout),
            _ => self.reject(FieldError::invalid(path, text, "must be > 0s and <= 30s")),
        }
    }

    fn ttl(&mut self, path: &str, text: Option<&str>, default: Duration) -> Option<Duration> {
        match u64::try_from(self.nanoseconds(path, text)?) {
            Ok(0) => Some(default),
            Ok(nanoseconds) => Some(Duration::from_nanos(nanoseconds)),
            Err(_) => self.reject(FieldError::invalid(path, text, "must be > 0s")),
        }
    }

    fn condition_version(&mut self, path: &str, webhook: &file::Webhook) {
        let path = format!("{path}.matchConditionSubjectAccessReviewVersion");
        let version = &webhook.match_condition_subject_access_review_version;
        let conditions = webhook.match_conditions.as_deref().unwrap_or_default();
        if !version.is_empty() {
            self.one_of(&path, version, &["v1"]);
        } else if !conditions.is_empty() {
            let detail = "required if match conditions are specified";
            self.errors.push(FieldError::required(path, detail));
        }
    }

    fn client(&mut self, path: &str, connection: &file::ConnectionInfo) -> Option<Client> {
        let type_path = format!("{path}.type");
        self.one_of(&type_path, &connection.r#type, &["KubeConfigFile"])?;
        let path = format!("{path}.kubeConfigFile");
        let file = connection.kube_config_file.as_deref().unwrap_or_default();
        if file.is_empty() {
            return self.reject(FieldError::required(path, ""));
        }

        let detail = match std::fs::metadata(file) {
            _ if !Path::new(file).is_absolute() => "must be an absolute path".to_owned(),
            Err(error) => format!("error loading file: {error}"),
            Ok(metadata) if !metadata.is_file() => "must be a regular file".to_owned(),
            Ok(_) => match Client::load(Path::new(file)) {
                Ok(client) => return Some(client),
                Err(error) => format!("error loading file: {error}"),
            },
        };
        self.reject(FieldError::invalid(path, file, detail))
    }

    fn conditions(&mut self, path: &str, conditions: &[file::MatchCondition]) -> Vec<Condition> {
        if conditions.len() > MAX_MATCH_CONDITIONS {
            let error = FieldError::too_many(path, conditions.len(), MAX_MATCH_CONDITIONS);
            self.errors.push(error);
            return Vec::new();
        }
        let mut seen = BTreeSet::new();
        let compiled = conditions.iter().enumerate().map(|(index, condition)| {
            let path = format!("{path}[{index}].expression");
            let expression = condition.expression.as_str();
            if expression.trim().is_empty() {
                return self.reject(FieldError::required(path, ""));
            }
            if !seen.insert(expression) {
                return self.reject(FieldError::duplicate(path, expression));
            }
            match Condition::compile(expression) {
                Ok(condition) => Some(condition),
                Err(error) => self.reject(FieldError::invalid(path, expression, error.to_string())),
            }
        });
        compiled.flatten().collect()
    }
}
