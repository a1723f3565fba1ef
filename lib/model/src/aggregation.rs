//! API aggregation: the errors that the API server reports to the controllers.

/// The reason that a request to an aggregated API server failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("{host} is unavailable")]
    Unavailable { host: String },
    #[error("{0}")]
    Failed(String),
    #[error("the response is not valid JSON: {0}")]
    InvalidJson(String),
}
