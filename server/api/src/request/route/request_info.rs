//! Request info, like kube-apiserver's `RequestInfo`: the verb and resource derived from the method and path alone. It
//! is enough for authorization, flow control and auditing, even if this server does not serve the kind.

use http::{Method, Request};
use trireme_model::kinds::NAMESPACE;

use super::Target;
use crate::request::attributes::Attributes;
use crate::request::params::Params;
use crate::request::selectors::Selectors;

/// The verb and resource of a request. Missing parts are empty; `resource` is empty for a non-resource path.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestInfo<'a> {
    pub verb: &'a str,
    pub path: &'a str,
    pub group: &'a str,
    pub version: &'a str,
    pub namespace: &'a str,
    pub resource: &'a str,
    pub name: &'a str,
    pub subresource: &'a str,
}

impl<'a> RequestInfo<'a> {
    /// Returns the info for a non-resource request.
    pub fn non_resource<B>(request: &'a Request<B>) -> RequestInfo<'a> {
        let verb = match *request.method() {
            Method::GET => "get",
            Method::HEAD => "head",
            Method::POST => "post",
            Method::PUT => "put",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "options",
        };
        RequestInfo {
            verb,
            path: request.uri().path(),
            ..RequestInfo::default()
        }
    }

    /// Returns the info for any request, given the [segments](super::segments) of its path.
    pub fn parse<B>(request: &'a Request<B>, segments: &'a [String]) -> RequestInfo<'a> {
        let non_resource = RequestInfo::non_resource(request);
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let (group, version, rest) = match segments.as_slice() {
            ["api", version, rest @ ..] => ("", *version, rest),
            ["apis", group, version, rest @ ..] => (*group, *version, rest),
            _ => return non_resource,
        };
        let (watches, rest) = match rest {
            ["watch", rest @ ..] => (true, rest),
            rest => (Params::parse(request.uri().query()).flag("watch"), rest),
        };
        let (namespace, rest) = match rest {
            [] => return non_resource,
            // A Namespace object counts as being in its own namespace.
            ["namespaces", name] | ["namespaces", name, "status" | "finalize"] => (*name, rest),
            ["namespaces", namespace, rest @ ..] => (*namespace, rest),
            all => ("", all),
        };

        let at = |index: usize| rest.get(index).copied().unwrap_or("");
        let resource = at(0);
        let name = at(1);
        let part = at(2);
        let verb = match *request.method() {
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE if name.is_empty() => "deletecollection",
            Method::DELETE => "delete",
            // Subresources such as `exec` ignore the request to watch, so it must not select their verb.
            _ if watches && part.is_empty() => "watch",
            _ if name.is_empty() => "list",
            _ => "get",
        };
        RequestInfo {
            verb,
            group,
            version,
            namespace,
            resource,
            name,
            subresource: part,
            ..non_resource
        }
    }

    pub fn of(verb: &'a str, target: &'a Target) -> RequestInfo<'a> {
        RequestInfo {
            verb,
            path: "",
            group: target.kind.group(),
            version: target.kind.version(),
            namespace: match target.kind == *NAMESPACE {
                true => &target.name,
                false => target.namespace(),
            },
            resource: target.kind.plural(),
            name: &target.name,
            subresource: target.subresource_name(),
        }
    }

    /// Returns true for long-running subresources, such as exec, log and proxy.
    pub fn is_long_running(&self) -> bool {
        super::is_long_running(self.subresource)
    }

    /// Returns the selectors in the query of a request for a collection.
    pub fn selectors(&self, query: Option<&str>) -> Selectors {
        if !self.name.is_empty() || !matches!(self.verb, "list" | "watch" | "deletecollection") {
            return Selectors::default();
        }
        let params = Params::parse(query);
        Selectors::parse(params.text("fieldSelector"), params.text("labelSelector"))
    }

    /// Returns the attributes for authorization.
    pub fn attributes(&self) -> Attributes<'a> {
        Attributes {
            verb: self.verb,
            group: self.group,
            version: self.version,
            resource: self.resource,
            subresource: self.subresource,
            namespace: Some(self.namespace).filter(|namespace| !namespace.is_empty()),
            name: self.name,
            path: self.resource.is_empty().then_some(self.path),
            ..Attributes::default()
        }
    }

    /// Returns the request's resource or non-resource path, in the form that API Priority and Fairness matches against
    /// FlowSchemas.
    pub fn flow_target(&self) -> trireme_flowcontrol::Target<'a> {
        match self.resource {
            "" => trireme_flowcontrol::Target::Path(self.path),
            resource => trireme_flowcontrol::Target::Resource {
                group: self.group,
                resource,
                subresource: self.subresource,
                namespace: self.namespace,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_info_is_parsed_from_method_and_path() {
        for (method, path, expected) in [
            ("GET", "/apis/a.b/v1", "get||||"),
            ("GET", "/apis/a.b/v1/tabs", "list||tabs||"),
            ("GET", "/apis/a.b/v1/tabs?watch=1", "watch||tabs||"),
            (
                "GET",
                "/apis/a.b/v1/watch/namespaces/n/tabs",
                "watch|n|tabs||",
            ),
            (
                "PUT",
                "/apis/a.b/v1/namespaces/n/tabs/t/status",
                "update|n|tabs|t|status",
            ),
            (
                "DELETE",
                "/api/v1/namespaces/n/pods",
                "deletecollection|n|pods||",
            ),
            (
                "PUT",
                "/api/v1/namespaces/n/finalize",
                "update|n|namespaces|n|finalize",
            ),
        ] {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .body(())
                .unwrap();
            let segments = crate::request::route::segments(request.uri().path()).unwrap();
            let it = RequestInfo::parse(&request, &segments);
            assert_eq!(
                [it.verb, it.namespace, it.resource, it.name, it.subresource].join("|"),
                expected
            );
        }
    }
}
