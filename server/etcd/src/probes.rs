//! The `/livez` and `/readyz` endpoints, with the checks and the output of etcd 3.5 (KEP-4331).

use http::StatusCode;
use trireme_http_codec::{Body, Response};
use trireme_proto_etcd::alarm;
use trireme_state::etcd::Error;

use crate::body::http_response;
use crate::health::has_parameter;
use crate::server::Server;

const CONTENT_TYPE: &str = "text/plain; charset=utf-8";
const LIVENESS: &[Check] = &[Check::SerializableRead];
const READINESS: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

/// One condition of a probe.
#[derive(Clone, Copy)]
pub enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("not supported for learner")]
    Learner,
    #[error(transparent)]
    Read(#[from] Error),
}

/// Returns the checks of a path such as `/readyz` or `/readyz/CHECK`, or `None` if the path is not a probe.
pub fn checks(path: &str) -> Option<&'static [Check]> {
    let (all, rest) = match path.strip_prefix("/livez") {
        Some(rest) => (LIVENESS, rest),
        None => (READINESS, path.strip_prefix("/readyz")?),
    };
    if rest.is_empty() {
        return Some(all);
    }
    let name = rest.strip_prefix('/')?;
    all.iter()
        .find(|check| check.name() == name)
        .map(std::slice::from_ref)
}

/// Runs the checks. The query parameter `exclude=CHECK` skips one, and `verbose` lists them even if all pass.
pub async fn respond(server: &Server, checks: &[Check], query: &str) -> Response {
    let mut report = String::new();
    let mut status = StatusCode::OK;
    for check in checks {
        let name = check.name();
        if has_parameter(query, "exclude", name) {
            continue;
        }
        match check.run(server).await {
            Ok(()) => report += &format!("[+]{name} ok\n"),
            Err(failure) => {
                report += &format!("[-]{name} failed: {failure}\n");
                status = StatusCode::SERVICE_UNAVAILABLE;
            }
        }
    }

    let is_verbose = query
        .split('&')
        .any(|parameter| parameter.split('=').next() == Some("verbose"));
    let text = match status {
        StatusCode::OK if is_verbose => report + "ok\n",
        StatusCode::OK => "ok\n".to_owned(),
        _ => report + "\n",
    };
    http_response(status, CONTENT_TYPE, Body::text(text))
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, server: &Server) -> Result<(), Failure> {
        // Every read starts by reading the state record from the store.
        let read_state = || server.read(|_| Ok(()));
        match self {
            Check::DataCorruption => {
                let alarms = server.replica.etcd_state().alarms;
                if alarms
                    .iter()
                    .any(|raised| raised.alarm() == alarm::Type::Corrupt)
                {
                    return Err(Failure::Corrupt);
                }
            }
            Check::SerializableRead => match read_state() {
                // An import is no reason to restart the server.
                Err(error) if error == Error::IMPORTING => {}
                result => result?,
            },
            Check::LinearizableRead => {
                server.read_barrier().await?;
                server.check_finalized().await?;
                read_state()?;
            }
            Check::NonLearner => {
                let raft = server.replica.status();
                if raft.learners.contains(&raft.id) {
                    return Err(Failure::Learner);
                }
            }
        }
        Ok(())
    }
}
