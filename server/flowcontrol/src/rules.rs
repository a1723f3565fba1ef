//! FlowSchema matching rules.

/// The wildcard that matches every name.
const WILDCARD: &str = "*";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// The attributes of a request that FlowSchemas match on.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub user: &'a str,
    pub groups: &'a [String],
    pub verb: &'a str,
    pub target: Target<'a>,
}

#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    Resource {
        group: &'a str,
        resource: &'a str,
        /// The subresource, or empty for the main resource.
        subresource: &'a str,
        /// The namespace, or empty for a cluster-scoped request.
        namespace: &'a str,
    },
    /// A non-resource URL, such as `/version`.
    Path(&'a str),
}

impl Request<'_> {
    fn namespace(&self) -> &str {
        match self.target {
            Target::Resource { namespace, .. } => namespace,
            Target::Path(_) => "",
        }
    }
}

/// A FlowSchema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    pub name: String,
    pub uid: String,
    /// The name of the schema's priority level.
    pub level: String,
    /// If several FlowSchemas match a request, the schema with the lowest precedence value wins. Ties are broken by
    /// name.
    pub precedence: i64,
    pub distinguisher: Distinguisher,
    pub rules: Vec<Rule>,
}

/// How a schema divides its requests into flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distinguisher {
    /// All of the schema's requests form one flow.
    None,
    User,
    Namespace,
}

/// One rule of a FlowSchema. A request matches if it matches one of `subjects`, and also matches one entry of either
/// `resources` or `paths`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    pub subjects: Vec<Subject>,
    pub resources: Vec<ResourceRule>,
    pub paths: Vec<PathRule>,
}

/// The user, group or service account that a rule applies to. The name `*` matches all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    User(String),
    Group(String),
    ServiceAccount { namespace: String, name: String },
}

/// A rule for resource requests. A list that contains only `*` matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceRule {
    pub verbs: Vec<String>,
    pub groups: Vec<String>,
    /// Resource names, including any subresource, as in `pods/log`.
    pub resources: Vec<String>,
    pub namespaces: Vec<String>,
    /// True if the rule also matches requests without a namespace.
    pub cluster_scope: bool,
}

/// A rule for non-resource requests. A list that contains only `*` matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathRule {
    pub verbs: Vec<String>,
    /// URL paths. Each also matches every path below it.
    pub paths: Vec<String>,
}

fn is_wildcard(names: &[String]) -> bool {
    matches!(names, [name] if name == WILDCARD)
}

fn list_matches(names: &[String], value: &str) -> bool {
    is_wildcard(names) || names.iter().any(|name| name == value)
}

impl Schema {
    pub fn matches(&self, request: &Request<'_>) -> bool {
        self.rules.iter().any(|rule| rule.matches(request))
    }

    /// Returns the value that identifies the request's flow within this FlowSchema: the user name, the namespace, or an
    /// empty string if the schema has no distinguisher.
    pub(crate) fn flow<'a>(&self, request: &'a Request<'a>) -> &'a str {
        match self.distinguisher {
            Distinguisher::None => "",
            Distinguisher::User => request.user,
            Distinguisher::Namespace => request.namespace(),
        }
    }
}

impl Rule {
    fn matches(&self, request: &Request<'_>) -> bool {
        self.subjects.iter().any(|subject| subject.matches(request))
            && match request.target {
                Target::Resource { .. } => self.resources.iter().any(|rule| rule.matches(request)),
                Target::Path(path) => self
                    .paths
                    .iter()
                    .any(|rule| rule.matches(request.verb, path)),
            }
    }
}

impl Subject {
    fn matches(&self, request: &Request<'_>) -> bool {
        match self {
            Subject::User(name) => name == WILDCARD || name == request.user,
            Subject::Group(name) => name == WILDCARD || request.groups.contains(name),
            Subject::ServiceAccount { namespace, name } => {
                let account = request.user.strip_prefix(SERVICE_ACCOUNT_PREFIX);
                account
                    .and_then(|account| account.split_once(':'))
                    .is_some_and(|(pattern, account)| {
                        pattern == namespace && (name == WILDCARD || name == account)
                    })
            }
        }
    }
}

impl ResourceRule {
    fn matches(&self, request: &Request<'_>) -> bool {
        let Target::Resource {
            group,
            resource,
            subresource,
            namespace,
        } = request.target
        else {
            return false;
        };
        let matches_resource = |name: &String| match subresource {
            "" => name == resource,
            part => name
                .strip_prefix(resource)
                .and_then(|rest| rest.strip_prefix('/'))
                .is_some_and(|rest| rest == part),
        };
        list_matches(&self.verbs, request.verb)
            && list_matches(&self.groups, group)
            && (is_wildcard(&self.resources) || self.resources.iter().any(matches_resource))
            && match namespace {
                "" => self.cluster_scope,
                namespace => list_matches(&self.namespaces, namespace),
            }
    }
}

impl PathRule {
    fn matches(&self, verb: &str, path: &str) -> bool {
        let covers = |pattern: &String| {
            let stem = pattern.trim_end_matches('*').trim_end_matches('/');
            let suffix = path.strip_prefix(stem);
            pattern == path
                || pattern == WILDCARD
                || suffix.is_some_and(|rest| rest.starts_with('/'))
        };
        list_matches(&self.verbs, verb) && self.paths.iter().any(covers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn resource<'a>(resource: &'a str, subresource: &'a str, namespace: &'a str) -> Target<'a> {
        Target::Resource {
            group: "",
            resource,
            subresource,
            namespace,
        }
    }

    #[test]
    fn resource_rule_matches_verbs_resources_and_namespaces() {
        let rule = ResourceRule {
            verbs: names("get list"),
            groups: vec![String::new()],
            resources: names("pods nodes/status"),
            namespaces: names("a b"),
            cluster_scope: false,
        };
        let matches = |verb, target| {
            rule.matches(&Request {
                user: "u",
                groups: &[],
                verb,
                target,
            })
        };
        assert!(matches("get", resource("pods", "", "a")));
        assert!(!matches("watch", resource("pods", "", "a")));
        assert!(!matches("get", resource("pods", "", "c")));
        assert!(!matches("get", resource("pods", "", "")));
        assert!(!matches("get", resource("pods", "log", "a")));
        assert!(matches("get", resource("nodes", "status", "a")));
        assert!(!matches("get", resource("nodes", "", "a")));
    }

    #[test]
    fn path_rule_matches_subpaths() {
        let rule = PathRule {
            verbs: names("get"),
            paths: names("/healthz /logs/*"),
        };
        for path in ["/healthz", "/healthz/ping", "/logs/", "/logs/a"] {
            assert!(rule.matches("get", path), "{path}");
        }
        assert!(!rule.matches("get", "/healthzz"));
        assert!(!rule.matches("post", "/healthz"));
    }

    #[test]
    fn subjects_match_by_name() {
        let account = |namespace: &str, name: &str| Subject::ServiceAccount {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        let request = Request {
            user: "system:serviceaccount:kube-system:x",
            groups: &names("g"),
            verb: "get",
            target: Target::Path("/"),
        };
        assert!(account("kube-system", "*").matches(&request));
        assert!(account("kube-system", "x").matches(&request));
        assert!(!account("kube-system", "y").matches(&request));
        assert!(!account("kube", "*").matches(&request));
        assert!(Subject::Group("g".to_owned()).matches(&request));
        assert!(!Subject::User("x".to_owned()).matches(&request));
    }
}
