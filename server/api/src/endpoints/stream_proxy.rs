//! Pod log, exec, attach and port-forward. The API server authorizes the request and proxies it to the node, which
//! implements the protocol. Upgraded connections are forwarded unchanged.

use bytes::Bytes;
use form_urlencoded::Serializer;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::upgrade::OnUpgrade;
use serde_json::json;
use trireme_model::kinds::POD;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::egress::node_client::{self, NodeClient};
use crate::endpoints::websocket::Framing;
use crate::registry::subresource;
use crate::registry::verb::Caller;
use crate::request::params::Params;
use crate::request::respond::{self, Body};
use crate::request::route::Target;
use crate::storage::store::Freshness;

pub(crate) fn is_stream(target: &Target) -> bool {
    target.kind == *POD
        && matches!(
            target.subresource_name(),
            "log" | "exec" | "attach" | "portforward"
        )
}

pub(crate) async fn connect(
    caller: &Caller<'_>,
    target: &Target,
    params: &Params,
    request: Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let client = request.extensions().get::<OnUpgrade>().cloned();
    let (reply, agent, warnings) = forward(caller, target, params, request).await?;
    if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
        let mut response = node_client::proxy_upgrade(client, reply)?;
        respond::warn(&mut response, &warnings);
        return Ok(response);
    }

    let (parts, body) = reply.into_parts();
    let mut response = Response::new(node_client::stream_body(body, agent));
    *response.status_mut() = parts.status;
    if let Some(content_type) = parts.headers.get(header::CONTENT_TYPE) {
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, content_type.clone());
    }
    if target.subresource_name() == "log" {
        response.extensions_mut().insert(Framing::Log);
    }
    Ok(response)
}

/// Authorizes and admits a request, and returns the node's response, the connection to the node, and the warnings.
pub(crate) async fn forward(
    caller: &Caller<'_>,
    target: &Target,
    params: &Params,
    request: Request<Bytes>,
) -> Result<(Response<hyper::body::Incoming>, NodeClient, Vec<String>), Status> {
    let subresource = target.subresource_name();
    match (subresource, request.method()) {
        ("log", &Method::GET) => caller.authorize("get", target, None).await?,
        // Access to a container requires `create`, even though a WebSocket upgrade uses GET.
        ("exec" | "attach" | "portforward", &(Method::GET | Method::POST)) => {
            caller.authorize("create", target, None).await?;
        }
        _ => return Err(Status::method_not_allowed_here()),
    }
    let warnings = match subresource {
        "log" => Vec::new(),
        _ => subresource::connect(caller, target, options(subresource, params)).await?,
    };
    if subresource != "log" && !request.headers().contains_key(header::UPGRADE) {
        return Err(Status::bad_request("Upgrade request required"));
    }
    let registry = caller.registry;
    registry.store.ensure_fresh(Freshness::Linearizable).await?;
    let pod = registry
        .store
        .read_value(&target.key())?
        .ok_or_else(|| Status::not_found(POD, &target.name))?;
    let node_name = pod
        .get("spec")
        .and_then(|spec| spec.get("nodeName"))
        .and_then(Value::as_str)
        .unwrap_or("");
    if node_name.is_empty() {
        return Err(Status::bad_request(format!(
            "pod {} does not have a host assigned",
            target.name
        )));
    }
    let path = node_path(target, params, &pod)?;
    let mut agent = NodeClient::connect(&registry.egress, node_name).await?;

    let (parts, _) = request.into_parts();
    let mut upstream = Request::new(Full::default());
    *upstream.method_mut() = parts.method.clone();
    *upstream.uri_mut() = path.parse().map_err(|_| {
        Status::bad_request(
            "cannot forward the request to the node because its path is not a valid URI",
        )
    })?;
    for (name, value) in &parts.headers {
        if !node_client::is_credential_header(name) {
            upstream.headers_mut().append(name, value.clone());
        }
    }
    // This server upgrades a log itself, and ignores an upgrade to any protocol but WebSocket.
    if subresource == "log" {
        upstream.headers_mut().remove(header::UPGRADE);
        upstream.headers_mut().remove(header::CONNECTION);
    }
    let reply = agent.send(upstream).await?;
    if reply.status() != StatusCode::SWITCHING_PROTOCOLS && !reply.status().is_success() {
        return Err(node_client::error_status(reply).await);
    }
    Ok((reply, agent, warnings))
}

/// Builds the options object of an exec, attach or port-forward request from its query parameters. Admission receives
/// this object as the request's object.
fn options(subresource: &str, params: &Params) -> Value {
    if subresource == "portforward" {
        let ports = params
            .all("ports")
            .iter()
            .flat_map(|ports| ports.split(','));
        let ports: Vec<u16> = ports.filter_map(|port| port.parse().ok()).collect();
        return json!({ "ports": ports });
    }
    let mut options = json!({});
    for flag in ["stdin", "stdout", "stderr", "tty"] {
        if params.flag(flag) {
            options[flag] = true.into();
        }
    }
    if params.has("container") {
        options["container"] = params.text("container").into();
    }
    if subresource == "exec" {
        options["command"] = json!(params.all("command"));
    }
    options
}

/// Returns the kubelet API path and query for the request.
fn node_path(target: &Target, params: &Params, pod: &Value) -> Result<String, Status> {
    let subresource = target.subresource_name();
    let mut query = Serializer::new(String::new());
    let pod_path = format!("{}/{}", target.namespace(), target.name);
    if subresource == "portforward" {
        for ports in params.all("ports") {
            for port in ports.split(',') {
                query.append_pair("port", port);
            }
        }
        return Ok(with_query(format!("/portForward/{pod_path}"), query));
    }

    let container = container(params.text("container"), pod)?;
    if subresource == "log" {
        log_query(params, &mut query)?;
        return Ok(with_query(
            format!("/containerLogs/{pod_path}/{container}"),
            query,
        ));
    }

    // Translate the API parameters to the names that the kubelet API uses.
    for (requested, upstream) in [
        ("stdin", "input"),
        ("stdout", "output"),
        ("stderr", "error"),
        ("tty", "tty"),
    ] {
        // If an attach request omits the `stdout` or `stderr` parameter, that stream is enabled by default.
        let default = subresource == "attach" && matches!(requested, "stdout" | "stderr");
        if params.optional_flag(requested).unwrap_or(default) {
            query.append_pair(upstream, "1");
        }
    }

    if subresource == "exec" {
        if params.all("command").is_empty() {
            return Err(Status::bad_request(
                "you must specify at least one command for the container",
            ));
        }
        for command in params.all("command") {
            query.append_pair("command", command);
        }
    }

    Ok(with_query(
        format!("/{subresource}/{pod_path}/{container}"),
        query,
    ))
}

fn with_query(path: String, mut query: Serializer<'_, String>) -> String {
    let query = query.finish();
    if query.is_empty() {
        path
    } else {
        format!("{path}?{query}")
    }
}

fn log_query(params: &Params, query: &mut Serializer<'_, String>) -> Result<(), Status> {
    for flag in ["follow", "previous", "timestamps"] {
        if params.flag(flag) {
            query.append_pair(flag, "true");
        }
    }

    for number in ["tailLines", "sinceSeconds", "limitBytes"] {
        let text = params.text(number);
        if text.is_empty() {
            continue;
        }
        let smallest = if number == "tailLines" { 0 } else { 1 };
        match text.parse::<i64>() {
            Ok(value) if value >= smallest => {
                query.append_pair(number, text);
            }
            Ok(value) => {
                let detail = format!("must be greater than or equal to {smallest}");
                let error = trireme_model::status::FieldError::invalid(number, value, detail);
                return Err(Status::invalid_kind("", "PodLogOptions", "", vec![error]));
            }
            Err(_) => {
                return Err(Status::bad_request(format!(
                    "strconv.ParseInt: parsing {text:?}: invalid syntax"
                )));
            }
        }
    }

    let since = params.text("sinceTime");
    if !since.is_empty() {
        if since.parse::<jiff::Timestamp>().is_err() {
            return Err(Status::bad_request(format!(
                "sinceTime: {since:?} is not an RFC 3339 time"
            )));
        }
        query.append_pair("sinceTime", since);
    }
    Ok(())
}

/// Selects the container for a log, exec or attach request. Uses the container that the request names, if any.
/// Otherwise, uses the container in the pod's default-container annotation, or the pod's only container.
fn container(requested: &str, pod: &Value) -> Result<String, Status> {
    let name = meta::name(pod);
    let names = |field: &str| -> Vec<String> {
        let list = pod
            .get("spec")
            .and_then(|spec| spec.get(field))
            .and_then(Value::as_array);
        list.into_iter()
            .flatten()
            .filter_map(|one| one.get("name")?.as_str().map(str::to_owned))
            .collect()
    };
    let containers = names("containers");
    let init = names("initContainers");
    let ephemeral = names("ephemeralContainers");
    if !requested.is_empty() {
        let known = containers
            .iter()
            .chain(&init)
            .chain(&ephemeral)
            .any(|one| one == requested);
        if known {
            return Ok(requested.to_owned());
        }
        return Err(Status::bad_request(format!(
            "container {requested} is not valid for pod {name}"
        )));
    }

    let default = meta::annotation(pod, "kubectl.kubernetes.io/default-container");
    if let Some(default) = default.filter(|default| containers.iter().any(|one| one == default)) {
        return Ok(default.to_owned());
    }
    match containers.as_slice() {
        [one] => Ok(one.clone()),
        many => {
            let init = if init.is_empty() {
                String::new()
            } else {
                format!(" or one of the init containers: [{}]", init.join(" "))
            };
            Err(Status::bad_request(format!(
                "a container name must be specified for pod {name}, choose one of: [{}]{init}",
                many.join(" ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trireme_model::kinds;

    fn target(subresource: &str) -> Target {
        Target {
            subresource: kinds::POD.subresource(subresource),
            ..Target::object(kinds::POD, "ns", "web")
        }
    }

    fn path(subresource: &str, query: &str, pod: &Value) -> Result<String, String> {
        node_path(&target(subresource), &Params::parse(Some(query)), pod)
            .map_err(|status| status.message)
    }

    #[test]
    fn paths_match_the_kubelet_api() {
        let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [{"name": "app"}]}});
        assert_eq!(
            path(
                "exec",
                "command=sh&command=-c&command=a%20b&stdin=true&stdout=true&tty=true",
                &pod
            )
            .unwrap(),
            "/exec/ns/web/app?input=1&output=1&tty=1&command=sh&command=-c&command=a+b"
        );
        assert_eq!(
            path("attach", "", &pod).unwrap(),
            "/attach/ns/web/app?output=1&error=1"
        );
        assert_eq!(
            path("portforward", "ports=80,81", &pod).unwrap(),
            "/portForward/ns/web?port=80&port=81"
        );
        assert_eq!(
            path("portforward", "", &pod).unwrap(),
            "/portForward/ns/web"
        );
        assert_eq!(
            path("log", "follow=true&tailLines=5&container=app", &pod).unwrap(),
            "/containerLogs/ns/web/app?follow=true&tailLines=5"
        );
        assert!(
            path("log", "tailLines=-1", &pod)
                .unwrap_err()
                .contains("greater than or equal to 0")
        );
        assert_eq!(
            path("log", "container=x", &pod).unwrap_err(),
            "container x is not valid for pod web"
        );
    }

    #[test]
    fn admission_receives_connect_options() {
        let seen =
            |subresource: &str, query: &str| options(subresource, &Params::parse(Some(query)));
        assert_eq!(
            seen("exec", "command=sh&command=-c&stdin=true&container=app"),
            json!({"command": ["sh", "-c"], "stdin": true, "container": "app"})
        );
        assert_eq!(
            seen("portforward", "ports=80,81"),
            json!({"ports": [80, 81]})
        );
    }

    #[test]
    fn multi_container_pod_requires_container_name() {
        let mut pod = json!({"metadata": {"name": "web"}, "spec": {
            "containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]}});
        assert_eq!(
            path("log", "", &pod).unwrap_err(),
            "a container name must be specified for pod web, choose one of: [a b] or one of the init containers: [i]"
        );
        pod["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/default-container": "b"});
        assert_eq!(path("log", "", &pod).unwrap(), "/containerLogs/ns/web/b");
    }
}
