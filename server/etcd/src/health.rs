//! The `/health` endpoint.

use trireme_state::etcd::Error;

use crate::server::Server;

/// The reason why a server is not healthy. Its text is the `reason` field of the response.
#[derive(Debug, thiserror::Error)]
pub enum Unhealthy {
    #[error("ALARM {0}")]
    Alarm(&'static str),
    #[error("RAFT NO LEADER")]
    NoLeader,
    #[error("{}", Error::IMPORTING)]
    Importing,
    /// The cluster version does not include the etcd API, or could not be read.
    #[error(transparent)]
    NotFinalized(Error),
}

/// Checks the health of the server. As in etcd, the query parameter `exclude=ALARM` ignores an alarm, and
/// `serializable=true` skips the check for a quorum.
pub async fn check(server: &Server, query: &str) -> Result<(), Unhealthy> {
    if let Some(alarm) = first_alarm(server, query) {
        return Err(Unhealthy::Alarm(alarm));
    }

    let requires_quorum = !has_parameter(query, "serializable", "true");
    if requires_quorum && server.read_barrier().await.is_err() {
        return Err(Unhealthy::NoLeader);
    }

    if requires_quorum && server.replica.etcd_state().is_importing() {
        return Err(Unhealthy::Importing);
    }

    server
        .check_finalized()
        .await
        .map_err(Unhealthy::NotFinalized)
}

/// Returns the name of the first active alarm that the query does not exclude.
fn first_alarm(server: &Server, query: &str) -> Option<&'static str> {
    let state = server.replica.etcd_state();
    state
        .alarms
        .iter()
        .map(|member| member.alarm().as_str_name())
        .find(|alarm| !has_parameter(query, "exclude", alarm))
}

/// Returns true if a query string has the parameter `name=value`.
pub fn has_parameter(query: &str, name: &str, value: &str) -> bool {
    query
        .split('&')
        .any(|parameter| parameter.split_once('=') == Some((name, value)))
}
