//! Routing: parses a request path into a resource target or a non-resource route.

mod request_info;

pub(crate) use request_info::RequestInfo;

use crate::metrics::ResourceLabels;
use percent_encoding::percent_decode_str;
use trireme_model::kinds::{Kind, Kinds, Subresource};
use trireme_model::status::Status;

/// The object or collection that a request addresses.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub kind: Kind,
    /// `None` for cluster-scoped kinds and for collections across all namespaces.
    pub namespace: Option<String>,
    /// The object name. Empty for a collection.
    pub name: String,
    pub subresource: Option<&'static Subresource>,
}

impl Target {
    pub fn metric_labels(&self) -> ResourceLabels {
        ResourceLabels::new(
            &self.kind,
            self.subresource_name(),
            self.namespace.is_some(),
            !self.name.is_empty(),
        )
    }

    pub fn object(kind: &Kind, namespace: &str, name: &str) -> Target {
        Target {
            kind: kind.clone(),
            namespace: kind.is_namespaced().then(|| namespace.to_owned()),
            name: name.to_owned(),
            subresource: None,
        }
    }

    /// Builds the target of a request, an object or collection, from its API group, version, resource, namespace, name
    /// and subresource. Fails if the resource is not served or a name is invalid.
    pub fn build(
        kinds: &Kinds,
        group: &str,
        version: &str,
        plural: &str,
        namespace: &str,
        name: &str,
        subresource: &str,
    ) -> Result<Target, Status> {
        let kind = kinds
            .find(group, version, plural)
            .ok_or_else(Status::path_not_found)?;
        let subresource = match subresource {
            "" => None,
            part => Some(kind.subresource(part).ok_or_else(Status::path_not_found)?),
        };
        for segment in [namespace, name] {
            check_segment(segment)?;
        }
        let namespace =
            (kind.is_namespaced() && !namespace.is_empty()).then(|| namespace.to_owned());
        Ok(Target {
            kind: kind.clone(),
            namespace,
            name: name.to_owned(),
            subresource,
        })
    }

    /// Returns the namespace, or an empty string if there is none.
    pub fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or("")
    }

    pub fn subresource_name(&self) -> &'static str {
        self.subresource.map_or("", |part| part.name)
    }

    pub fn key(&self) -> String {
        self.kind.key(self.namespace(), &self.name)
    }
}

/// The endpoints below `/import/`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ImportStep {
    Inspect,
    Write,
}

#[derive(Debug)]
pub(crate) enum Route {
    /// `/healthz`, `/livez`, `/readyz` and their subpaths.
    Health {
        ready: bool,
    },
    Version,
    Maintenance,
    Import(ImportStep),
    Metrics,
    /// The results of the health checks, as metrics.
    HealthMetrics,
    /// `/`, which lists the served paths.
    Index,
    /// The discovery path `/api`, which lists the versions of the core API group.
    CoreVersions,
    /// The discovery path `/apis`, which lists the API groups.
    Groups,
    /// The discovery path `/apis/GROUP`, which lists the versions of one API group.
    Group(String),
    /// The discovery paths `/api/v1` and `/apis/GROUP/VERSION`, which list the resources of one group version.
    Resources {
        group: String,
        version: String,
    },
    /// The path `/.well-known/openid-configuration`, which serves the OIDC discovery document for service account
    /// tokens.
    TokenDiscovery,
    /// The path `/openid/v1/jwks`, which serves the public keys that verify service account tokens.
    TokenKeys,
    OpenApiV2,
    OpenApiV3Index,
    OpenApiV3(String),
    Resource {
        target: Target,
        watch: bool,
    },
}

/// Rejects a name or namespace that contains `/`, or is `.` or `..`.
pub(crate) fn check_segment(segment: &str) -> Result<(), Status> {
    if segment.contains('/') || segment == "." || segment == ".." {
        return Err(Status::bad_request(format!(
            "invalid name or namespace {segment:?}"
        )));
    }
    Ok(())
}

/// Splits a path into percent-decoded segments.
pub(crate) fn segments(path: &str) -> Result<Vec<String>, Status> {
    path.split('/')
        .filter(|segment| !segment.is_empty())
        .map(|segment| {
            percent_decode_str(segment)
                .decode_utf8()
                .map(|text| text.into_owned())
        })
        .collect::<Result<_, _>>()
        .map_err(|_| Status::path_not_found())
}

/// Returns true for the subresources whose requests can stay open indefinitely.
pub(crate) fn is_long_running(subresource: &str) -> bool {
    matches!(
        subresource,
        "proxy" | "exec" | "attach" | "portforward" | "log"
    )
}

/// Returns true for a subpath of a health endpoint that is empty or names a check. kube-apiserver's checks are accepted
/// too, because existing probes use them.
fn is_health_check(subpath: &[&str]) -> bool {
    match subpath {
        [] | ["poststarthook", _] => true,
        ["ping" | "log" | "etcd" | "etcd-readiness" | "informer-sync" | "shutdown"] => true,
        ["autoregister-completion"] => true,
        [name] => trireme_raft::Check::ALL
            .iter()
            .any(|check| check.as_str() == *name),
        _ => false,
    }
}

pub(crate) fn parse(kinds: &Kinds, path: &str) -> Result<Route, Status> {
    let segments = segments(path)?;
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    match segments.as_slice() {
        [] => Ok(Route::Index),
        ["healthz" | "livez", check @ ..] if is_health_check(check) => {
            Ok(Route::Health { ready: false })
        }
        ["readyz", check @ ..] if is_health_check(check) => Ok(Route::Health { ready: true }),
        ["version"] => Ok(Route::Version),
        ["maintenance", _] => Ok(Route::Maintenance),
        ["import", "inspect"] => Ok(Route::Import(ImportStep::Inspect)),
        ["import", "write"] => Ok(Route::Import(ImportStep::Write)),
        ["metrics"] => Ok(Route::Metrics),
        ["metrics", "slis"] => Ok(Route::HealthMetrics),
        [".well-known", "openid-configuration"] => Ok(Route::TokenDiscovery),
        ["openid", "v1", "jwks"] => Ok(Route::TokenKeys),
        ["openapi", "v2"] => Ok(Route::OpenApiV2),
        ["openapi", "v3"] => Ok(Route::OpenApiV3Index),
        ["openapi", "v3", rest @ ..] => Ok(Route::OpenApiV3(rest.join("/"))),
        ["api"] => Ok(Route::CoreVersions),
        ["apis"] => Ok(Route::Groups),
        ["apis", group] => Ok(Route::Group((*group).to_owned())),
        ["api", version] => Ok(Route::Resources {
            group: String::new(),
            version: (*version).to_owned(),
        }),
        ["apis", group, version] => Ok(Route::Resources {
            group: (*group).to_owned(),
            version: (*version).to_owned(),
        }),
        ["api", version, rest @ ..] => resource(kinds, "", version, rest),
        ["apis", group, version, rest @ ..] => resource(kinds, group, version, rest),
        _ => Err(Status::path_not_found()),
    }
}

/// Returns the group, version and resource of an API path, whether or not this server serves that resource. Missing
/// parts are empty.
fn group_version_resource(path: &str) -> Option<(&str, &str, &str)> {
    let mut segments = path.split('/').filter(|segment| !segment.is_empty());
    let group = match segments.next()? {
        "api" => "",
        "apis" => segments.next()?,
        _ => return None,
    };
    let version = segments.next().unwrap_or("");
    let rest: Vec<&str> = segments.filter(|segment| *segment != "watch").collect();
    let plural = match rest.as_slice() {
        ["namespaces", _, plural, ..] | [plural, ..] => *plural,
        [] => "",
    };
    Some((group, version, plural))
}

/// Returns the group and resource of a path that matched no route, if a CRD could define that resource.
pub(crate) fn crd_candidate(path: &str) -> Option<(&str, &str)> {
    let (group, _, plural) = group_version_resource(path)?;
    (!group.is_empty() && !plural.is_empty()).then_some((group, plural))
}

/// Returns the 404 error for a path that is not served. If an alternative to the requested resource is known, the error
/// names it.
pub(crate) fn not_found(kinds: &Kinds, path: &str) -> Status {
    if let Some(alternative) = diagnostic_alternative(path) {
        return Status::not_served(alternative);
    }
    let hint = group_version_resource(path).and_then(|(group, version, plural)| {
        trireme_rules::kinds::alternative_for(kinds, group, version, plural)
    });
    hint.map_or_else(Status::path_not_found, |hint| Status::not_served(&hint))
}

/// Returns what replaces a diagnostic endpoint of kube-apiserver.
fn diagnostic_alternative(path: &str) -> Option<&'static str> {
    match path.trim_end_matches('/') {
        "/statusz" => Some("use /version, /readyz?verbose or `trireme status` instead"),
        "/flagz" => {
            Some("read the server's command line and configuration file on its host instead")
        }
        _ => None,
    }
}

fn resource(kinds: &Kinds, group: &str, version: &str, rest: &[&str]) -> Result<Route, Status> {
    // Legacy watches use a path prefix instead of a query parameter.
    let (watch, rest) = match rest {
        ["watch", rest @ ..] if !rest.is_empty() => (true, rest),
        rest => (false, rest),
    };
    let (namespace, plural, name, subresource) = match rest {
        // `status` and `finalize` are treated as subresources of the Namespace, even if a namespaced resource has the
        // same name.
        ["namespaces", name, part @ ("status" | "finalize")] => ("", "namespaces", *name, *part),
        ["namespaces", namespace, plural] => (*namespace, *plural, "", ""),
        ["namespaces", namespace, plural, name] => (*namespace, *plural, *name, ""),
        ["namespaces", namespace, plural, name, part] => (*namespace, *plural, *name, *part),
        // For the `proxy` subresource, ignore the remaining path segments here. They are forwarded to the proxied pod
        // or Service.
        ["namespaces", namespace, plural, name, "proxy", ..] => {
            (*namespace, *plural, *name, "proxy")
        }
        [plural] => ("", *plural, "", ""),
        [plural, name] => ("", *plural, *name, ""),
        [plural, name, part] => ("", *plural, *name, *part),
        [plural, name, "proxy", ..] => ("", *plural, *name, "proxy"),
        _ => return Err(Status::path_not_found()),
    };

    let target = Target::build(kinds, group, version, plural, namespace, name, subresource)?;
    // The path of a namespaced object must include a namespace, and the path of a cluster-scoped object must not.
    let misplaced = if target.kind.is_namespaced() {
        namespace.is_empty() && !name.is_empty()
    } else {
        !namespace.is_empty()
    };
    if misplaced {
        return Err(Status::path_not_found());
    }
    Ok(Route::Resource { target, watch })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(path: &str) -> String {
        match parse(&Kinds::built_in(), path) {
            Ok(Route::Resource { target, watch }) => format!(
                "{} {:?} {:?} {:?}{}",
                target.kind.group_resource(),
                target.namespace,
                target.name,
                target.subresource_name(),
                if watch { " watch" } else { "" }
            ),
            Ok(other) => format!("{other:?}"),
            Err(status) => status.code.to_string(),
        }
    }

    #[test]
    fn paths_parse_to_targets() {
        assert_eq!(describe("/api/v1/pods"), r#"pods None "" """#);
        assert_eq!(
            describe("/api/v1/namespaces/a/pods"),
            r#"pods Some("a") "" """#
        );
        assert_eq!(
            describe("/api/v1/namespaces/a/pods/b/log"),
            r#"pods Some("a") "b" "log""#
        );
        assert_eq!(
            describe("/api/v1/namespaces/a"),
            r#"namespaces None "a" """#
        );
        assert_eq!(
            describe("/api/v1/namespaces/a/finalize"),
            r#"namespaces None "a" "finalize""#
        );
        assert_eq!(
            describe("/api/v1/watch/namespaces/a/pods"),
            r#"pods Some("a") "" "" watch"#
        );
        assert_eq!(
            describe("/apis/apps/v1/namespaces/a/deployments/b/scale"),
            r#"deployments.apps Some("a") "b" "scale""#
        );
        assert_eq!(
            describe("/apis/rbac.authorization.k8s.io/v1/clusterroles/system%3Anode"),
            r#"clusterroles.rbac.authorization.k8s.io None "system:node" """#
        );
    }

    #[test]
    fn unmatched_path_yields_crd_candidate() {
        let tabs = Some(("example.com", "tabs"));
        assert_eq!(crd_candidate("/apis/example.com/v1/tabs/a"), tabs);
        assert_eq!(
            crd_candidate("/apis/example.com/v1/namespaces/a/tabs"),
            tabs
        );
        assert_eq!(crd_candidate("/apis/example.com/v1/watch/tabs"), tabs);
        assert_eq!(crd_candidate("/apis/example.com/v1"), None);
        assert_eq!(crd_candidate("/api/v1/tabs"), None);
    }

    #[test]
    fn not_found_error_suggests_alternative() {
        let message = |path: &str| not_found(&Kinds::built_in(), path).message;
        let plain = Status::path_not_found().message;
        for path in [
            "/apis/storagemigration.k8s.io/v1/x",
            "/apis/storagemigration.k8s.io",
        ] {
            let actual = message(path);
            assert!(actual.starts_with(&plain) && actual.contains("no migration is needed"));
        }
        assert!(message("/apis/apps/v1beta1/deployments").ends_with("are served as apps/v1"));
        assert_eq!(message("/apis/example.com/v1/tabs"), plain);
        assert!(message("/statusz").contains("/readyz?verbose"));
        assert!(message("/flagz").contains("command line"));
        assert_eq!(message("/nothing"), plain);
    }

    #[test]
    fn invalid_paths_are_rejected() {
        for path in [
            "/api/v1/pods/a",
            "/api/v1/namespaces/a/nodes",
            "/api/v1/namespaces/a/pods/b/nothing",
            "/api/v2/pods",
            "/apis/apps/v1/pods",
            "/nothing",
            "/api/v1/namespaces/a/pods/b/log/c",
        ] {
            assert_eq!(describe(path), "404", "{path}");
        }
        assert_eq!(describe("/api/v1/namespaces/a/pods/%2e%2e"), "400");
        assert_eq!(describe("/api/v1/namespaces/a/pods/x%2fy"), "400");
    }
}
