//! Typed causes, parsed from the messages of the cluster.
//!
//! Events and conditions give most causes only in their messages, whose texts are those of Kubernetes. A
//! [`Timeline`](crate::Timeline) stores the messages, and the diagnosis parses them.

mod admission;
mod scheduler;

use crate::Symptom;
pub(crate) use admission::{Constraint, Plugin, RejectedField, Rejection};
pub(crate) use scheduler::{Predicate, Unschedulable};

/// A resource request that an autoscaler needs, and that a container lacks.
pub(crate) struct MissingRequest<'a> {
    pub(crate) container: &'a str,
    pub(crate) resource: &'a str,
}

impl Symptom {
    /// Returns true if a webhook has stopped a rollout or a drain.
    pub(crate) fn is_webhook_rejection(&self) -> bool {
        self.message.contains(admission::WEBHOOK_PREFIX)
    }

    /// Returns true if a failed probe got a response with an error status, and did not time out.
    pub(crate) fn has_error_status(&self) -> bool {
        self.message.contains("statuscode")
    }

    /// Returns the cause of an autoscaler's failure.
    pub(crate) fn missing_request(&self) -> MissingRequest<'_> {
        let name_after = |phrase| word_after(&self.message, phrase).unwrap_or_default();
        MissingRequest {
            container: name_after("in container "),
            resource: name_after("missing request for "),
        }
    }
}

/// Returns the word that follows the first occurrence of a phrase.
fn word_after<'a>(message: &'a str, phrase: &str) -> Option<&'a str> {
    let (_, rest) = message.split_once(phrase)?;
    rest.split([' ', ',']).next()
}

#[cfg(test)]
mod tests {
    use crate::{Symptom, SymptomKind};

    #[test]
    fn workload_named_webhook_is_no_webhook_rejection() {
        let is_rejection = |message: &str| {
            let symptom = Symptom {
                subject: "web".into(),
                kind: SymptomKind::StuckRollout,
                message: message.into(),
            };
            symptom.is_webhook_rejection()
        };
        assert!(is_rejection(r#"failed calling webhook "a.example": EOF"#));
        assert!(!is_rejection(
            r#"ReplicaSet "webhook-5d" has timed out progressing."#
        ));
    }
}
