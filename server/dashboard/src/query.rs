//! The dashboard's query endpoints and their authorization.
//!
//! Traffic metrics require permission to list a namespace's pods. Individual requests and spans require permission to
//! read pod logs, because a proxy writes the same data to its log. Server health requires permission to read
//! `/metrics`.

use std::collections::BTreeMap;

use http::Uri;
use serde::{Deserialize, Serialize};
use trireme_api::{Api, Identity, Permission};
use trireme_model::kinds::POD;
use trireme_model::status::Status;
use trireme_proto_telemetry::report::{Call, Filter, MAX_TEXT_BYTES};

use crate::history::{self, Timeline, current_minute};
use crate::hub::Hub;
use crate::tap::{Tap, Tapped};
use crate::traces::{self, MAX_TRACES, Search, TraceHit};
use crate::traffic::{PartialTraffic, Traffic};
use crate::{Dashboard, placement};

pub const QUERY_PREFIX: &str = "/dashboard/api/";
/// Path prefix of the server-to-server endpoints. Each server only has telemetry from its own proxies, so the server
/// that handles a dashboard query fetches the other servers' partial results here.
const PARTIAL_PREFIX: &str = "part/";

/// The combined result from all servers.
#[derive(Debug, Serialize, Deserialize)]
pub struct QueryResponse<T> {
    pub found: T,
    /// The servers whose results are missing, each with the reason.
    pub missing: BTreeMap<String, String>,
}

impl<T> QueryResponse<T> {
    fn map<U>(self, change: impl FnOnce(T) -> U) -> QueryResponse<U> {
        QueryResponse {
            found: change(self.found),
            missing: self.missing,
        }
    }
}

/// Returns the URL path of a query.
pub fn path_of(endpoint: &str, parameters: &[(&str, &str)]) -> String {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    format!("{QUERY_PREFIX}{endpoint}?{query}")
}

/// The URL parameters of a dashboard query. The methods of this type evaluate the query against the telemetry that this
/// server holds.
struct Query(BTreeMap<String, String>);

impl Query {
    fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    fn set(&mut self, name: &str, value: String) {
        self.0.insert(name.to_owned(), value);
    }

    fn allow_only(&self, known: &[&str]) -> Result<(), Status> {
        for (name, value) in &self.0 {
            let problem = if !known.contains(&name.as_str()) {
                format!("is not one of {}", known.join(", "))
            } else if value.len() > MAX_TEXT_BYTES {
                format!("is longer than {MAX_TEXT_BYTES} bytes")
            } else {
                continue;
            };
            return Err(Status::bad_request(format!("parameter {name:?} {problem}")));
        }
        Ok(())
    }

    fn parsed<T: std::str::FromStr + Default>(
        &self,
        name: &str,
        expected: &str,
    ) -> Result<T, Status> {
        match self.text(name) {
            "" => Ok(T::default()),
            text => text
                .parse()
                .map_err(|_| Status::bad_request(format!("{name}={text:?} is not {expected}"))),
        }
    }

    /// Returns the path at which other servers return their partial results for this query.
    fn peer_path(&self, endpoint: &str) -> String {
        let pairs = self
            .0
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        path_of(
            &format!("{PARTIAL_PREFIX}{endpoint}"),
            &pairs.collect::<Vec<_>>(),
        )
    }

    fn filter(&self) -> Result<Filter, Status> {
        Ok(Filter {
            method: self.text("method").to_owned(),
            path: self.text("path").to_owned(),
            only_failed: self.parsed("failed", "true or false")?,
        })
    }

    fn traffic(&self, hub: &Hub) -> Result<PartialTraffic, Status> {
        hub.query(|state, now_s| state.traffic.observe(self.text("namespace"), now_s))
    }

    fn history(&self, hub: &Hub) -> Timeline {
        hub.query(|state, _| {
            state.history.query(
                self.text("namespace"),
                self.text("workload"),
                current_minute(),
            )
        })
    }

    fn tap(&self, hub: &Hub) -> Result<Tapped, Status> {
        let [user, id, namespace, workload, pod] =
            ["user", "id", "namespace", "workload", "pod"].map(|name| self.text(name).to_owned());
        let tap = Tap {
            user,
            id,
            namespace,
            workload,
            pod,
            filter: self.filter()?,
        };
        hub.query(|state, now_s| state.taps.drain(tap, now_s))
    }

    fn traces(&self, hub: &Hub) -> Result<Vec<TraceHit>, Status> {
        let search = Search {
            namespace: self.text("namespace"),
            workload: self.text("workload"),
            filter: self.filter()?,
            min_duration_us: self
                .parsed::<u64>("least_ms", "a whole number")?
                .saturating_mul(1000),
        };
        Ok(hub.query(|state, _| state.traces.find(&search)))
    }

    fn spans(&self, hub: &Hub) -> Vec<Call> {
        let traces: Vec<&str> = self.text("id").split(',').take(MAX_TRACES).collect();
        hub.query(|state, _| state.traces.spans(&traces))
    }
}

fn json(response: impl Serialize) -> Result<Vec<u8>, Status> {
    serde_json::to_vec(&response).map_err(|error| Status::internal(error.to_string()))
}

pub async fn handle(
    dashboard: &Dashboard,
    api: &Api,
    user: &Identity,
    uri: &Uri,
) -> Result<Vec<u8>, Status> {
    let Dashboard { hub, servers, .. } = dashboard;
    let endpoint = uri.path().strip_prefix(QUERY_PREFIX).unwrap_or_default();
    let query = uri.query().unwrap_or_default().as_bytes();
    let mut query = Query(form_urlencoded::parse(query).into_owned().collect());
    if let Some(endpoint) = endpoint.strip_prefix(PARTIAL_PREFIX) {
        Permission::ProxyDashboard.check(api, user).await?;
        return partial_result(hub, endpoint, &query);
    }

    // Any dashboard query may open connections to other servers. Record the query in the telemetry hub, whose expiry
    // task closes those connections once no query is active.
    hub.query(|_, _| ());
    let namespace = query.text("namespace").to_owned();
    match endpoint {
        "traffic" => {
            query.allow_only(&["namespace"])?;
            api.permits(user, "list", POD, "", &namespace).await?;
            let parts = servers
                .fan_out(query.traffic(hub)?, &query.peer_path(endpoint))
                .await;
            json(parts.map(Traffic::of))
        }
        "history" => {
            query.allow_only(&["namespace", "workload"])?;
            api.permits(user, "list", POD, "", &namespace).await?;
            let parts = servers
                .fan_out(query.history(hub), &query.peer_path(endpoint))
                .await;
            json(parts.map(|parts| history::sum(&parts, current_minute())))
        }
        "tap" => {
            query.allow_only(&[
                "id",
                "namespace",
                "workload",
                "pod",
                "method",
                "path",
                "failed",
            ])?;
            api.permits(user, "get", POD, "log", &namespace).await?;
            query.set("user", user.user.clone());
            let parts = servers
                .fan_out(query.tap(hub)?, &query.peer_path(endpoint))
                .await;
            json(parts.map(Tapped::of))
        }
        "traces" => {
            query.allow_only(&[
                "namespace",
                "workload",
                "method",
                "path",
                "failed",
                "least_ms",
            ])?;
            api.permits(user, "get", POD, "log", &namespace).await?;
            let parts = servers
                .fan_out(query.traces(hub)?, &query.peer_path(endpoint))
                .await;
            let (_, ids): (Vec<u64>, Vec<String>) =
                traces::newest(parts.found.concat()).into_iter().unzip();
            query.set("id", ids.join(","));
            let mut response = spans(dashboard, api, user, &query).await;
            response.missing.extend(parts.missing);
            json(response)
        }
        "trace" => {
            query.allow_only(&["id"])?;
            // Pad the ID to 32 digits, because B3 trace IDs may have only 16.
            query.set(
                "id",
                format!("{:0>32}", query.text("id").to_ascii_lowercase()),
            );
            if !traces::is_id(query.text("id")) {
                return Err(Status::bad_request(
                    "a trace ID must be at most 32 hexadecimal digits",
                ));
            }
            json(spans(dashboard, api, user, &query).await)
        }
        "servers" => {
            query.allow_only(&[])?;
            api.permits_path(user, "/metrics").await?;
            json(servers.health().await?)
        }
        "placement" => {
            query.allow_only(&["namespace", "pod"])?;
            json(placement::explain(dashboard, api, user, &namespace, query.text("pod")).await?)
        }
        _ => Err(Status::path_not_found()),
    }
}

fn partial_result(hub: &Hub, endpoint: &str, query: &Query) -> Result<Vec<u8>, Status> {
    match endpoint {
        "traffic" => json(query.traffic(hub)?),
        "history" => json(query.history(hub)),
        "tap" => json(query.tap(hub)?),
        "traces" => json(query.traces(hub)?),
        "spans" => json(query.spans(hub)),
        _ => Err(Status::path_not_found()),
    }
}

/// Returns the spans of the requested traces in order of start time, limited to namespaces whose logs the user may
/// read.
async fn spans(
    dashboard: &Dashboard,
    api: &Api,
    user: &Identity,
    query: &Query,
) -> QueryResponse<Vec<Call>> {
    let local_spans = query.spans(&dashboard.hub);
    let parts = dashboard
        .servers
        .fan_out(local_spans, &query.peer_path("spans"))
        .await;

    let mut allowed = BTreeMap::new();
    for span in parts.found.iter().flatten() {
        allowed.insert(span.way.reporter().namespace.clone(), false);
    }
    for (namespace, is_allowed) in &mut allowed {
        let permitted = api.permits(user, "get", POD, "log", namespace).await;
        *is_allowed = permitted.is_ok();
    }
    parts.map(|parts| {
        let mut spans: Vec<Call> = parts.into_iter().flatten().collect();
        spans.retain(|span| allowed.get(&span.way.reporter().namespace) == Some(&true));
        spans.sort_by_key(|span| span.start_unix_us);
        spans
    })
}
