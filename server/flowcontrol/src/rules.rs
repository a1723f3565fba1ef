//! Flow schemas: which requests each is for.

/// Stands for every name.
const WILDCARD: &str = "*";
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

/// A request as flow schemas see it.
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
        /// Empty for the object itself.
        subresource: &'a str,
        /// Empty at the cluster scope.
        namespace: &'a str,
    },
    /// What is no resource, such as `/version`.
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
    /// The name of its priority level.
    pub level: String,
    /// The lowest that matches counts; of equal ones the first by name.
    pub precedence: i64,
    pub distinguisher: Distinguisher,
    pub rules: Vec<Rule>,
}

/// What tells the flows of one schema apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distinguisher {
    /// All of its requests are one flow.
    None,
    User,
    Namespace,
}

/// Any of the subjects with any of the requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    pub subjects: Vec<Subject>,
    pub resources: Vec<ResourceRule>,
    pub paths: Vec<PathRule>,
}

/// In each name `*` alone stands for all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    User(String),
    Group(String),
    ServiceAccount { namespace: String, name: String },
}

/// In each list `*` alone stands for all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceRule {
    pub verbs: Vec<String>,
    pub groups: Vec<String>,
    /// With their parts, as in `pods/log`.
    pub resources: Vec<String>,
    pub namespaces: Vec<String>,
    /// Also what has no namespace.
    pub cluster_scope: bool,
}

/// In each list `*` alone stands for all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathRule {
    pub verbs: Vec<String>,
    /// Each with all that is below it.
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

    /// What the request's flow is called within this schema.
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
                    .is_some_and(|(own, account)| {
                        own == namespace && (name == WILDCARD || name == account)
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
        let named = |name: &String| match subresource {
            "" => name == resource,
            part => name
                .strip_prefix(resource)
                .and_then(|rest| rest.strip_prefix('/'))
                .is_some_and(|rest| rest == part),
        };
        list_matches(&self.verbs, request.verb)
            && list_matches(&self.groups, group)
            && (is_wildcard(&self.resources) || self.resources.iter().any(named))
            && match namespace {
                "" => self.cluster_scope,
                namespace => list_matches(&self.namespaces, namespace),
            }
    }
}

impl PathRule {
    fn matches(&self, verb: &str, path: &str) -> bool {
        let covers = |own: &String| {
            let stem = own.trim_end_matches('*').trim_end_matches('/');
            let below = path.strip_prefix(stem);
            own == path || own == WILDCARD || below.is_some_and(|rest| rest.starts_with('/'))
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
