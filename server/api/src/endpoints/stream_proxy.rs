//! Log, exec, attach and port-forward: authorized here, spoken by the node. The upgraded connection is
//! spliced through unchanged.

use bytes::Bytes;
use form_urlencoded::Serializer;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::upgrade::OnUpgrade;
use serde_json::json;
use trireme_model::kinds::POD;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use crate::egress::node_client::{self, Agent};
use crate::registry::subresource;
use crate::registry::verb::Caller;
use crate::request::params::Params;
use crate::request::respond::{self, Body};
use crate::request::route::Target;
use crate::storage::store::Freshness;

pub(crate) fn is_stream(target: &Target) -> bool {
    target.kind == *POD && matches!(target.part(), "log" | "exec" | "attach" | "portforward")
}

pub(crate) async fn connect(
    caller: &Caller<'_>,
    target: &Target,
    params: &Params,
    request: Request<Bytes>,
) -> Result<Response<Body>, Status> {
    let part = target.part();
    match (part, request.method()) {
        ("log", &Method::GET) => caller.authorize("get", target, None).await?,
        // Whoever reaches into a container needs `create`, also where WebSocket makes it a GET.
        ("exec" | "attach" | "portforward", &(Method::GET | Method::POST)) => {
            caller.authorize("create", target, None).await?;
        }
        _ => return Err(Status::method_not_allowed_here()),
    }
    let warnings = match part {
        "log" => Vec::new(),
        _ => subresource::connect(caller, target, options(part, params)).await?,
    };
    if part != "log" && !request.headers().contains_key(header::UPGRADE) {
        return Err(Status::bad_request("Upgrade request required"));
    }
    let registry = caller.registry;
    registry.store.fresh(Freshness::Linearizable).await?;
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
    let mut agent = Agent::of(&registry.egress, node_name).await?;

    let (parts, _) = request.into_parts();
    let mut onward = Request::new(Full::default());
    *onward.method_mut() = parts.method.clone();
    *onward.uri_mut() = path
        .parse()
        .map_err(|_| Status::bad_request("the request cannot be sent to the node"))?;
    for (name, value) in &parts.headers {
        if !node_client::is_private(name) {
            onward.headers_mut().append(name, value.clone());
        }
    }
    let answer = agent.ask(onward).await?;
    if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
        let client = parts.extensions.get::<OnUpgrade>().cloned();
        let mut response = node_client::switch(client, answer)?;
        respond::warn(&mut response, &warnings);
        return Ok(response);
    }
    if !answer.status().is_success() {
        return Err(node_client::refusal(answer).await);
    }
    let (parts, body) = answer.into_parts();
    let mut response = Response::new(node_client::pass_on(body, agent));
    *response.status_mut() = parts.status;
    if let Some(content_type) = parts.headers.get(header::CONTENT_TYPE) {
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, content_type.clone());
    }
    Ok(response)
}

/// What was asked for, as those see it who may refuse it.
fn options(part: &str, params: &Params) -> Value {
    if part == "portforward" {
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
    if part == "exec" {
        options["command"] = json!(params.all("command"));
    }
    options
}

/// The path and query under which the node agent serves what was asked for.
fn node_path(target: &Target, params: &Params, pod: &Value) -> Result<String, Status> {
    let part = target.part();
    let mut query = Serializer::new(String::new());
    let place = format!("{}/{}", target.namespace(), target.name);
    if part == "portforward" {
        for ports in params.all("ports") {
            for port in ports.split(',') {
                query.append_pair("port", port);
            }
        }
        return Ok(with_query(format!("/portForward/{place}"), query));
    }
    let container = container(params.text("container"), pod)?;
    if part == "log" {
        log_query(params, &mut query)?;
        return Ok(with_query(
            format!("/containerLogs/{place}/{container}"),
            query,
        ));
    }
    // kubectl asks for exec in words, the node is asked as a kubelet is.
    for (asked, onward) in [
        ("stdin", "input"),
        ("stdout", "output"),
        ("stderr", "error"),
        ("tty", "tty"),
    ] {
        // Attach shows output where nothing is said.
        let default = part == "attach" && matches!(asked, "stdout" | "stderr");
        if params.optional_flag(asked).unwrap_or(default) {
            query.append_pair(onward, "1");
        }
    }
    if part == "exec" {
        if params.all("command").is_empty() {
            return Err(Status::bad_request(
                "you must specify at least one command for the container",
            ));
        }
        for command in params.all("command") {
            query.append_pair("command", command);
        }
    }
    Ok(with_query(format!("/{part}/{place}/{container}"), query))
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
                let why = format!("must be greater than or equal to {smallest}");
                let error = trireme_model::status::FieldError::invalid(number, value, why);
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

/// The container that is meant: the one asked for, the annotated default, or the only one.
fn container(asked: &str, pod: &Value) -> Result<String, Status> {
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
    let (containers, init, ephemeral) = (
        names("containers"),
        names("initContainers"),
        names("ephemeralContainers"),
    );
    if !asked.is_empty() {
        let known = containers
            .iter()
            .chain(&init)
            .chain(&ephemeral)
            .any(|one| one == asked);
        if known {
            return Ok(asked.to_owned());
        }
        return Err(Status::bad_request(format!(
            "container {asked} is not valid for pod {name}"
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

    fn target(part: &str) -> Target {
        Target {
            subresource: kinds::POD.subresource(part),
            ..Target::object(kinds::POD, "ns", "web")
        }
    }

    fn path(part: &str, query: &str, pod: &Value) -> Result<String, String> {
        node_path(&target(part), &Params::parse(Some(query)), pod).map_err(|status| status.message)
    }

    #[test]
    fn paths_are_those_of_a_kubelet() {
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
    fn who_may_refuse_sees_what_was_asked_for() {
        let seen = |part: &str, query: &str| options(part, &Params::parse(Some(query)));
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
    fn several_containers_need_a_choice() {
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
