//! Audit policy (`audit.k8s.io/v1` Policy): which requests are written to the audit log, and at what level.
//!
//! The first matching rule decides. A request that matches no rule is not logged.

mod parse;

use std::sync::OnceLock;

use trireme_model::status::FieldError;

/// How much of a request is logged. Each level includes the levels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    None,
    /// Request metadata: user, verb, resource, timestamps and response status.
    Metadata,
    /// Adds the request body.
    Request,
    /// Adds the response body.
    RequestResponse,
}

/// The stage of request handling at which an audit event is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    RequestReceived,
    /// Only for long-running requests such as watches.
    ResponseStarted,
    ResponseComplete,
    Panic,
}

const LEVELS: [Level; 4] = [
    Level::None,
    Level::Metadata,
    Level::Request,
    Level::RequestResponse,
];
const STAGES: [Stage; 4] = [
    Stage::RequestReceived,
    Stage::ResponseStarted,
    Stage::ResponseComplete,
    Stage::Panic,
];

impl Level {
    pub fn name(self) -> &'static str {
        match self {
            Level::None => "None",
            Level::Metadata => "Metadata",
            Level::Request => "Request",
            Level::RequestResponse => "RequestResponse",
        }
    }
}

impl Stage {
    pub fn name(self) -> &'static str {
        match self {
            Stage::RequestReceived => "RequestReceived",
            Stage::ResponseStarted => "ResponseStarted",
            Stage::ResponseComplete => "ResponseComplete",
            Stage::Panic => "Panic",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    rules: Vec<Rule>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
}

/// A rule of an audit policy. If one of its lists, such as `users` or `verbs`, is empty, the rule does not filter
/// requests by that attribute.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    level: Level,
    users: Vec<String>,
    groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<Resources>,
    namespaces: Vec<String>,
    paths: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Resources {
    group: String,
    resources: Vec<String>,
    names: Vec<String>,
}

/// The request attributes that policy rules match on.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub user: &'a str,
    pub groups: &'a [String],
    pub verb: &'a str,
    pub subject: Subject<'a>,
}

#[derive(Clone, Copy, Debug)]
pub enum Subject<'a> {
    Path(&'a str),
    Resource {
        group: &'a str,
        resource: &'a str,
        /// Empty for the main resource.
        subresource: &'a str,
        /// Empty for cluster-scoped requests.
        namespace: &'a str,
        name: &'a str,
    },
}

/// The audit settings that the policy selects for one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestAuditConfig {
    pub level: Level,
    omit_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

impl RequestAuditConfig {
    pub fn logs_stage(&self, stage: Stage) -> bool {
        !self.omit_stages.contains(&stage)
    }
}

impl Policy {
    /// Parses a policy in YAML or JSON. The error lists every invalid field.
    pub fn parse(text: &str) -> Result<Policy, Vec<FieldError>> {
        parse::policy(text)
    }

    /// Returns the default policy, which is used when the operator has not configured a policy.
    pub fn standard() -> Policy {
        static STANDARD: OnceLock<Policy> = OnceLock::new();
        let read = || Policy::parse(include_str!("audit/default.yaml")).unwrap_or_default();
        STANDARD.get_or_init(read).clone()
    }

    /// Returns the audit settings for a request, or `None` if it is not logged.
    pub fn config_for(&self, request: &Request<'_>) -> Option<RequestAuditConfig> {
        let rule = self.rules.iter().find(|rule| rule.matches(request))?;
        if rule.level == Level::None {
            return None;
        }
        Some(RequestAuditConfig {
            level: rule.level,
            omit_stages: [&self.omit_stages[..], &rule.omit_stages[..]].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

fn contains(list: &[String], text: &str) -> bool {
    list.iter().any(|one| one == text)
}

impl Rule {
    fn matches(&self, request: &Request<'_>) -> bool {
        let Request {
            user,
            groups,
            verb,
            subject,
        } = request;
        let attributes_match = (self.users.is_empty() || contains(&self.users, user))
            && (self.groups.is_empty() || groups.iter().any(|group| contains(&self.groups, group)))
            && (self.verbs.is_empty() || contains(&self.verbs, verb));
        if !attributes_match {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return self.matches_resource(subject);
        }
        if self.paths.is_empty() {
            return true;
        }
        matches!(subject, Subject::Path(path) if self.paths.iter().any(|pattern| path_matches(pattern, path)))
    }

    fn matches_resource(&self, subject: &Subject<'_>) -> bool {
        let Subject::Resource {
            group,
            resource,
            subresource,
            namespace,
            name,
        } = subject
        else {
            return false;
        };
        if !self.namespaces.is_empty() && !contains(&self.namespaces, namespace) {
            return false;
        }
        self.resources.is_empty()
            || self.resources.iter().any(|pattern| {
                let name_matches = pattern.names.is_empty() || contains(&pattern.names, name);
                pattern.group == *group
                    && (pattern.resources.is_empty()
                        || name_matches
                            && pattern
                                .resources
                                .iter()
                                .any(|pattern| resource_matches(pattern, resource, subresource)))
            })
    }
}

/// Returns true if a non-resource URL pattern matches the path. A trailing `*` matches any suffix.
fn path_matches(pattern: &str, path: &str) -> bool {
    pattern == path
        || pattern
            .strip_suffix('*')
            .is_some_and(|start| path.starts_with(start))
}

/// Returns true if a resource pattern matches: `pods`, `pods/log`, `pods/*`, `*/status` or `*`.
fn resource_matches(pattern: &str, resource: &str, subresource: &str) -> bool {
    match pattern.split_once('/') {
        None => pattern == "*" || pattern == resource && subresource.is_empty(),
        // As in Kubernetes, `pods/*` also matches `pods` itself.
        Some((first, "*")) if first == resource => true,
        Some((first, part)) => {
            !subresource.is_empty() && part == subresource && (first == "*" || first == resource)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn level(policy: &Policy, user: &str, group: &str, verb: &str, subject: Subject<'_>) -> Level {
        let groups = [group.to_owned()];
        let request = Request {
            user,
            groups: &groups,
            verb,
            subject,
        };
        policy
            .config_for(&request)
            .map_or(Level::None, |config| config.level)
    }

    fn of<'a>(group: &'a str, resource: &'a str, subresource: &'a str) -> Subject<'a> {
        Subject::Resource {
            group,
            resource,
            subresource,
            namespace: "shop",
            name: "a",
        }
    }

    fn policy(rules: &str) -> Policy {
        let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n";
        Policy::parse(&format!("{head}{rules}")).unwrap()
    }

    #[test]
    fn first_matching_rule_decides() {
        let policy = policy(
            "- {level: None, users: [robot]}\n\
             - {level: Request, userGroups: [people], verbs: [create]}\n\
             - {level: Metadata, namespaces: [shop]}\n",
        );
        let pod = of("", "pods", "");
        assert_eq!(
            level(&policy, "robot", "people", "create", pod),
            Level::None
        );
        assert_eq!(
            level(&policy, "jane", "people", "create", pod),
            Level::Request
        );
        assert_eq!(
            level(&policy, "jane", "people", "get", pod),
            Level::Metadata
        );
        let path = Subject::Path("/healthz");
        assert_eq!(level(&policy, "jane", "people", "get", path), Level::None);
    }

    #[test]
    fn resource_and_path_patterns_match() {
        let is_logged = |rule: &str, subject: Subject<'_>| {
            let policy = policy(&format!("- {{level: Metadata, {rule}}}\n"));
            level(&policy, "jane", "people", "get", subject) == Level::Metadata
        };
        let cases = [
            ("[pods]", "pods", "", true),
            ("[pods]", "pods", "log", false),
            ("[pods/log]", "pods", "log", true),
            ("[pods/*]", "pods", "log", true),
            ("[pods/*]", "pods", "", true),
            ("[pods/*]", "nodes", "proxy", false),
            ("['*/status']", "pods", "status", true),
            ("['*/status']", "pods", "", false),
            ("['*']", "pods", "log", true),
            ("[]", "pods", "log", true),
        ];
        for (resources, resource, subresource, expected) in cases {
            let rule = format!("resources: [{{group: '', resources: {resources}}}]");
            let subject = of("", resource, subresource);
            assert_eq!(
                is_logged(&rule, subject),
                expected,
                "{rule} {resource}/{subresource}"
            );
            assert!(!is_logged(&rule, of("apps", resource, subresource)));
        }

        let named_rule = "resources: [{group: '', resources: [pods], resourceNames: [b]}]";
        assert!(!is_logged(named_rule, of("", "pods", "")));
        for (path, expected) in [
            ("/healthz/etcd", true),
            ("/healthz", true),
            ("/version", false),
        ] {
            let rule = "nonResourceURLs: ['/healthz*']";
            assert_eq!(is_logged(rule, Subject::Path(path)), expected, "{path}");
            assert!(is_logged("nonResourceURLs: ['*']", Subject::Path(path)));
        }
    }

    #[test]
    fn rule_or_policy_omits_stages_and_managed_fields() {
        let head = "apiVersion: audit.k8s.io/v1\nkind: Policy\nomitStages: [RequestReceived]\nomitManagedFields: true\n";
        let rules = "rules:\n- {level: Request, verbs: [get], omitStages: [Panic], omitManagedFields: false}\n- level: Request\n";
        let policy = Policy::parse(&format!("{head}{rules}")).unwrap();
        let config_for_verb = |verb| {
            let request = Request {
                user: "jane",
                groups: &[],
                verb,
                subject: Subject::Path("/"),
            };
            policy.config_for(&request).unwrap()
        };
        let pattern = config_for_verb("get");
        let all = config_for_verb("create");
        assert!(!pattern.logs_stage(Stage::RequestReceived) && !pattern.logs_stage(Stage::Panic));
        assert!(!pattern.omit_managed_fields && all.omit_managed_fields);
        assert!(all.logs_stage(Stage::Panic) && all.logs_stage(Stage::ResponseComplete));
    }

    #[test]
    fn default_policy_logs_metadata_only() {
        let policy = Policy::standard();
        assert!(
            policy
                .rules
                .iter()
                .all(|rule| rule.level <= Level::Metadata)
        );
        let by = |group, verb, subject| level(&policy, "x", group, verb, subject);
        let secret = of("", "secrets", "");
        assert_eq!(by("system:nodes", "get", secret), Level::Metadata);
        let pod = of("", "pods", "");
        assert_eq!(by("system:nodes", "watch", pod), Level::None);
        assert_eq!(by("people", "get", pod), Level::Metadata);
        assert_eq!(by("people", "get", Subject::Path("/apis")), Level::None);
        let lease = of("coordination.k8s.io", "leases", "");
        assert_eq!(by("system:nodes", "update", lease), Level::None);
    }
}
