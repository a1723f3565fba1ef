//! Serves the `ExplainRoute` RPC: converts the gRPC request into the mesh's own request type, and converts the
//! resulting route explanation into a gRPC reply.

use http::{HeaderName, HeaderValue, Method, Uri};
use serde_json::json;
use tonic::Status;
use trireme_controllers::ObjectKey;
use trireme_mesh::explain::{Explanation, Request, route};
use trireme_mesh::{Mesh, Workload};
use trireme_proto::v1::{ExplainRouteReply, ExplainRouteRequest};
use trireme_proxy_core::head::RequestHead;
use trireme_server_xds::{MeshSource, Source};

use crate::mesh::read_off_runtime;

pub async fn explain(
    source: &MeshSource,
    query: ExplainRouteRequest,
) -> Result<ExplainRouteReply, Status> {
    let request = request(&query)?;
    source.prepare().await;
    let result = read_off_runtime(source, move |mesh| {
        let workload = workload(mesh, &query)?;
        let explanation = route(mesh, &workload, &request);
        Ok(reply(&query, &workload, &explanation))
    });
    result.await.unwrap_or_else(|| {
        Err(Status::unavailable(
            "this server has not loaded the cluster's objects yet; try again",
        ))
    })
}

/// Returns the workload that sends the request whose route is to be explained. If the query names a pod, this is that
/// pod. If it names a Deployment, this is one of the Deployment's pods, preferably a running one.
fn workload(mesh: &Mesh, query: &ExplainRouteRequest) -> Result<Workload, Status> {
    let namespace = &query.from_namespace;
    let name = &query.from_name;
    let pods = &mesh.view().pods;
    let key = match query.from_kind.to_ascii_lowercase().as_str() {
        "pod" | "pods" | "po" => Some(ObjectKey::new(namespace.clone(), name.clone())),
        "deployment" | "deployments" | "deploy" => {
            let mut workload_pods = pods
                .iter()
                .filter(|(key, pod)| key.namespace == *namespace && pod.workload == *name);
            let live = workload_pods.clone().find(|(_, pod)| pod.live);
            live.or_else(|| workload_pods.next())
                .map(|(key, _)| key.clone())
        }
        other => {
            return Err(Status::invalid_argument(format!(
                "invalid --from {other}/{name}: expected deploy/NAME or pod/NAME"
            )));
        }
    };
    key.and_then(|key| mesh.workload_of_pod(&key))
        .ok_or_else(|| {
            Status::not_found(format!(
                "no pod found for {} {namespace}/{name}",
                query.from_kind
            ))
        })
}

fn request(query: &ExplainRouteRequest) -> Result<Request, Status> {
    let invalid = |message: String| Status::invalid_argument(message);
    let uri: Uri = query.url.parse().map_err(|error| {
        invalid(format!(
            "--to {:?} is not http://HOST/PATH: {error}",
            query.url
        ))
    })?;
    let https = match uri.scheme_str() {
        Some("http") => false,
        Some("https") => true,
        _ => {
            return Err(invalid(format!(
                "--to {:?} is not http://HOST/PATH",
                query.url
            )));
        }
    };

    let Some((host, authority)) = uri.host().zip(uri.authority()) else {
        return Err(invalid(format!("--to {:?} has no host", query.url)));
    };
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let mut head = RequestHead::get(authority.as_str(), path)
        .ok_or_else(|| invalid(format!("--to {:?} is not a valid request URL", query.url)))?;
    head.https = https;
    if !query.method.is_empty() {
        head.method = Method::from_bytes(query.method.as_bytes())
            .map_err(|_| invalid(format!("{:?} is not a valid HTTP method", query.method)))?;
    }

    for header in &query.headers {
        let name = header.name.to_ascii_lowercase();
        let value = HeaderValue::from_str(&header.value).map_err(|_| {
            invalid(format!(
                "header {name}: {:?} is not a valid header value",
                header.value
            ))
        })?;
        if name == "host" {
            head.authority = value;
            continue;
        }
        let name = HeaderName::from_bytes(name.as_bytes())
            .map_err(|_| invalid(format!("{:?} is not a valid header name", header.name)))?;
        head.headers.append(name, value);
    }

    Ok(Request {
        host: host.trim_matches(['[', ']']).to_owned(),
        port: uri
            .port_u16()
            .map_or(if https { 443 } else { 80 }, u32::from),
        head,
        random_value: 0,
        now_seconds: jiff::Timestamp::now().as_second().unsigned_abs(),
    })
}

fn reply(
    query: &ExplainRouteRequest,
    workload: &Workload,
    explanation: &Explanation,
) -> ExplainRouteReply {
    let steps = explanation
        .steps
        .iter()
        .map(|step| json!({ "what": step.subject, "result": step.result, "object": step.object }));
    let document = json!({
        "from": {
            "namespace": workload.namespace,
            "pod": workload.name,
            "workload": workload.workload_name,
        },
        "to": query.url,
        "steps": steps.collect::<Vec<_>>(),
        "outcome": explanation.outcome,
    });
    ExplainRouteReply {
        text: format!(
            "from: pod {}/{}\n{explanation}",
            workload.namespace, workload.name
        ),
        json: document.to_string().into(),
    }
}

#[cfg(test)]
mod tests {
    use trireme_proto::v1::ExplainHeader;

    use super::*;

    fn explain_request(url: &str) -> ExplainRouteRequest {
        ExplainRouteRequest {
            url: url.to_owned(),
            headers: vec![ExplainHeader {
                name: "End-User".into(),
                value: "jason".into(),
            }],
            ..ExplainRouteRequest::default()
        }
    }

    #[test]
    fn a_url_becomes_a_request() {
        let read = request(&explain_request("http://reviews:9080/a?b=c")).expect("valid");
        assert_eq!((read.host.as_str(), read.port), ("reviews", 9080));
        assert_eq!(read.head.authority(), "reviews:9080");
        assert_eq!(read.head.path.as_str(), "/a?b=c");
        assert_eq!(read.head.first("end-user"), Some("jason"));
        let read = request(&explain_request("https://reviews")).expect("valid");
        assert_eq!((read.port, read.head.path.as_str()), (443, "/"));
    }

    #[test]
    fn invalid_request_reports_the_cause() {
        let error_of = |url: &str| {
            request(&explain_request(url))
                .expect_err("refused")
                .message()
                .to_owned()
        };
        assert!(error_of("reviews/a").contains("is not http://HOST/PATH"));
        assert!(error_of("ftp://reviews/a").contains("is not http://HOST/PATH"));
        let mut bad = explain_request("http://a/");
        bad.method = "G T".into();
        assert!(request(&bad).is_err());
    }
}
