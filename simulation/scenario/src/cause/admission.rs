//! Parses the message with which the API server rejects a request about a pod.

use super::word_after;

/// Precedes the name of a webhook that has failed or denied a request.
pub(super) const WEBHOOK_PREFIX: &str = "webhook \"";
/// The fields of a security context that a rejection by Pod Security can name.
const SECURITY_FIELDS: [&str; 6] = [
    "privileged",
    "allowPrivilegeEscalation",
    "capabilities",
    "runAsNonRoot",
    "runAsUser",
    "seccompProfile",
];

/// A rejected request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Rejection {
    /// The part of the message that a finding quotes.
    pub(crate) reason: String,
    pub(crate) plugin: Plugin,
    pub(crate) field: RejectedField,
    /// The names in the message that can be those of containers.
    pub(crate) names: Vec<String>,
}

/// The admission plugin that caused a rejection.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Plugin {
    /// The named webhook failed, or denied the request.
    Webhook(String),
    /// The pod would exceed the named ResourceQuota.
    ResourceQuota(String),
    /// The pod violates these constraints of a LimitRange, each for one resource.
    LimitRanger(Vec<(Constraint, String)>),
    Other,
}

/// A field of an item of a LimitRange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Constraint {
    Max,
    Min,
    MaxLimitRequestRatio,
    Default,
}

/// The part of a pod that a rejection is about.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum RejectedField {
    PodSecurityContext,
    /// This field of a container's security context.
    SecurityContext(&'static str),
    Limits,
    Requests,
    Unknown,
}

impl Rejection {
    pub(crate) fn parse(message: &str) -> Rejection {
        let reason = message
            .split_once("forbidden: ")
            .map_or(message, |(_, reason)| reason);
        // The usage that a quota reports includes the load generators.
        let reason = reason
            .split(", used:")
            .next()
            .unwrap_or_default()
            .trim_end_matches('.');

        let quoted = reason.split('"').skip(1).step_by(2);
        let without_resources = reason
            .split([';', ','])
            .filter_map(|part| Some(part.rsplit_once("for: ")?.1));
        Rejection {
            reason: reason.into(),
            plugin: Plugin::parse(message),
            field: RejectedField::parse(reason),
            names: quoted.chain(without_resources).map(String::from).collect(),
        }
    }
}

impl Plugin {
    fn parse(message: &str) -> Plugin {
        if let Some(name) = word_after(message, WEBHOOK_PREFIX) {
            return Plugin::Webhook(name.trim_end_matches(['"', ':']).into());
        }
        if let Some(name) = word_after(message, "exceeded quota: ") {
            return Plugin::ResourceQuota(name.into());
        }

        let words: Vec<&str> = message.split([' ', '[']).collect();
        let mut violations: Vec<(Constraint, String)> = (0..words.len())
            .filter_map(|start| parse_violation(&words[start..]))
            .collect();
        if violations.is_empty() {
            return Plugin::Other;
        }
        violations.sort();
        Plugin::LimitRanger(violations)
    }
}

/// Returns the constraint and the resource if the words start with the violation of a LimitRange.
fn parse_violation(words: &[&str]) -> Option<(Constraint, String)> {
    let (constraint, resource) = match *words {
        ["maximum", resource, "usage", ..] => (Constraint::Max, resource),
        ["minimum", resource, "usage", ..] => (Constraint::Min, resource),
        [resource, "max", "limit", "to", "request", ..] => {
            (Constraint::MaxLimitRequestRatio, resource)
        }
        // Validation rejects a request that exceeds the default limit.
        ["equal", "to", resource, "limit", ..] => (Constraint::Default, resource),
        _ => return None,
    };
    Some((constraint, resource.into()))
}

impl RejectedField {
    fn parse(reason: &str) -> RejectedField {
        match reason.split_once("PodSecurity") {
            Some((_, violations)) => SECURITY_FIELDS
                .into_iter()
                .find(|field| violations.contains(field))
                .map_or(
                    RejectedField::PodSecurityContext,
                    RejectedField::SecurityContext,
                ),
            None if reason.contains("limit") => RejectedField::Limits,
            None if reason.contains("request") => RejectedField::Requests,
            None => RejectedField::Unknown,
        }
    }
}
