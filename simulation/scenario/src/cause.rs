//! Typed causes, parsed from the messages of the cluster.
//!
//! Events and conditions give most causes only in their messages, whose texts are those of Kubernetes. A
//! [`Timeline`](crate::Timeline) stores the messages, and the diagnosis parses them.

mod admission;
mod scheduler;

use crate::SymptomKind;
pub(crate) use admission::{Constraint, Plugin, RejectedField, Rejection};
pub(crate) use scheduler::{Predicate, Unschedulable};

/// The cause that the message of a symptom states.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Cause {
    /// The API server rejected a request.
    Rejection(Rejection),
    /// A probe got a response with an error status, and did not time out.
    ErrorStatus,
    /// An autoscaler needs a resource request that a container lacks.
    MissingRequest { container: String, resource: String },
    /// The message states no cause that a diagnosis rule distinguishes.
    Other,
}

impl Cause {
    pub(crate) fn parse(kind: &SymptomKind, message: &str) -> Cause {
        let name_after = |phrase| word_after(message, phrase).unwrap_or_default().to_owned();
        match kind {
            SymptomKind::CreateRejected | SymptomKind::StuckDrain => {
                Cause::Rejection(Rejection::parse(message))
            }
            SymptomKind::StuckRollout if message.contains(admission::WEBHOOK_PREFIX) => {
                Cause::Rejection(Rejection::parse(message))
            }
            SymptomKind::ProbeFailed(_) if message.contains("statuscode") => Cause::ErrorStatus,
            SymptomKind::AutoscalerFailed => Cause::MissingRequest {
                container: name_after("in container "),
                resource: name_after("missing request for "),
            },
            _ => Cause::Other,
        }
    }

    pub(crate) fn is_webhook_rejection(&self) -> bool {
        matches!(self, Cause::Rejection(rejection) if matches!(rejection.plugin, Plugin::Webhook(_)))
    }
}

/// Returns the word that follows the first occurrence of a phrase.
fn word_after<'a>(message: &'a str, phrase: &str) -> Option<&'a str> {
    let (_, rest) = message.split_once(phrase)?;
    rest.split([' ', ',']).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_named_webhook_is_no_webhook_rejection() {
        let is_rejection =
            |message| Cause::parse(&SymptomKind::StuckRollout, message).is_webhook_rejection();
        assert!(is_rejection(r#"failed calling webhook "a.example": EOF"#));
        assert!(!is_rejection(
            r#"ReplicaSet "webhook-5d" has timed out progressing."#
        ));
    }
}
