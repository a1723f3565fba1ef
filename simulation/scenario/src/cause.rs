//! Typed causes, parsed from the messages of the cluster.
//!
//! Events and conditions give most causes only in their messages, whose texts are those of Kubernetes. A message is parsed
//! when it enters a [`Timeline`](crate::Timeline). Only its text is serialized.

mod admission;
mod scheduler;

use crate::SymptomKind;
pub(crate) use admission::{Constraint, Plugin, RejectedField, Rejection};
pub(crate) use scheduler::Predicate;
pub use scheduler::Unschedulable;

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
        match kind {
            SymptomKind::CreateRejected | SymptomKind::StuckDrain => {
                Cause::Rejection(Rejection::parse(message))
            }
            SymptomKind::StuckRollout if message.contains(admission::WEBHOOK_PREFIX) => {
                Cause::Rejection(Rejection::parse(message))
            }
            SymptomKind::ProbeFailed(_) if message.contains("statuscode") => Cause::ErrorStatus,
            SymptomKind::AutoscalerFailed => Cause::MissingRequest {
                container: word_after(message, "in container ")
                    .unwrap_or_default()
                    .into(),
                resource: word_after(message, "missing request for ")
                    .unwrap_or_default()
                    .into(),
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
    use crate::Timeline;

    #[test]
    fn causes_survive_serialization_as_text() {
        let message = "0/3 nodes are available: 3 Insufficient cpu.";
        let mut timeline = Timeline::default();
        timeline.unschedulable.insert("web".into(), message.into());
        timeline.add_symptom("web", SymptomKind::CreateRejected, "exceeded quota: few,");

        let json = serde_json::to_value(&timeline).unwrap();
        assert_eq!(json["unschedulable"]["web"], message);
        assert_eq!(serde_json::from_value::<Timeline>(json).unwrap(), timeline);
    }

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
