//! PriorityLevelConfiguration: a priority level's share of the server's concurrency, and whether excess requests are
//! queued or rejected.

use serde_json::Value;
use trireme_model::flowcontrol::EXEMPT;
use trireme_model::json::text;
use trireme_model::kinds::PRIORITY_LEVEL_CONFIGURATION;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};

use super::{check_conditions, check_mandatory};
use crate::defaulting::{child, default};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{number, string};

const DEFAULT_SHARES: i64 = 30;
/// The queuing parameters and their defaults.
const QUEUING: [(&str, i64); 3] = [("handSize", 8), ("queues", 64), ("queueLengthLimit", 50)];
const MAX_QUEUES: i64 = 10_000_000;
/// API Priority and Fairness chooses a flow's queues from a hash of the flow (shuffle sharding). A valid combination of
/// `queues` and `handSize` may need at most this many bits of that hash.
const MAX_HAND_BITS: u32 = 60;

pub(in crate::kinds) struct PriorityLevelConfiguration;

impl Rules for PriorityLevelConfiguration {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        for (part, shares) in [("exempt", 0), ("limited", DEFAULT_SHARES)] {
            if let Some(part) = spec.get_mut(part).and_then(Value::as_object_mut) {
                default(part, "nominalConcurrencyShares", shares);
                default(part, "lendablePercent", 0);
            }
        }
        let limited = spec.get_mut("limited");
        let response = limited.and_then(|limited| limited.get_mut("limitResponse"));
        let queuing = response.and_then(|response| response.get_mut("queuing"));
        if let Some(queuing) = queuing.and_then(Value::as_object_mut) {
            for (field, value) in QUEUING {
                let current = queuing.get(field).and_then(Value::as_i64);
                if current.unwrap_or_default() == 0 {
                    queuing.insert(field.to_owned(), value.into());
                }
            }
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        let type_ = text(spec, "type");
        if (meta::name(object) == EXEMPT) != (type_ == "Exempt") {
            let detail = "type must be 'Exempt' if and only if name is 'exempt'";
            errors.push(FieldError::invalid("spec.type", type_, detail));
        }

        let (current, other, condition) = match type_ {
            "Exempt" => ("exempt", "limited", "is not Limited"),
            "Limited" => ("limited", "exempt", "is Limited"),
            _ => {
                let types = ["Exempt", "Limited"];
                errors.push(FieldError::not_supported("spec.type", type_, &types));
                return;
            }
        };
        if !spec[other].is_null() {
            let detail = format!("must be nil if the type {condition}");
            errors.push(FieldError::forbidden(format!("spec.{other}"), detail));
        }

        if spec[current].is_null() {
            let detail = format!("must not be empty when type is {type_}");
            errors.push(FieldError::required(format!("spec.{current}"), detail));
        } else {
            check_shares(&spec[current], &format!("spec.{current}"), errors);
            if current == "limited" {
                check_response(&spec[current]["limitResponse"], errors);
            }
        }
        check_mandatory(PRIORITY_LEVEL_CONFIGURATION, object, errors);
        check_conditions(object, errors);
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        check_conditions(new, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Type", "Whether the level is Limited or Exempt."),
            Column::text(
                "NominalConcurrencyShares",
                "The priority level's share of the server's concurrency limit, relative to other priority levels.",
            ),
            Column::text("Queues", "The number of queues."),
            Column::text("HandSize", "The number of queues assigned to each flow."),
            Column::text(
                "QueueLengthLimit",
                "The maximum number of requests waiting in one queue.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let limited = &object["spec"]["limited"];
        let queuing = &limited["limitResponse"]["queuing"];
        let cell = |parent: &Value, field: &str| match &parent[field] {
            Value::Null => "<none>".into(),
            value => value.clone(),
        };
        vec![
            meta::name(object).into(),
            string(&object["spec"], "type").into(),
            cell(limited, "nominalConcurrencyShares"),
            cell(queuing, "queues"),
            cell(queuing, "handSize"),
            cell(queuing, "queueLengthLimit"),
            age(object, now),
        ]
    }
}

fn check_shares(part: &Value, path: &str, errors: &mut Errors) {
    let mut invalid = |field: &str, is_valid: fn(i64) -> bool, detail: &str| {
        let value = &part[field];
        if value.as_i64().is_some_and(|value| !is_valid(value)) {
            errors.push(FieldError::invalid(
                format!("{path}.{field}"),
                value.clone(),
                detail,
            ));
        }
    };
    let detail = "must be a non-negative integer";
    invalid("nominalConcurrencyShares", |number| number >= 0, detail);
    let detail = "must be between 0 and 100, inclusive";
    invalid(
        "lendablePercent",
        |number| (0..=100).contains(&number),
        detail,
    );
    let detail = "if specified, must be a non-negative integer";
    invalid("borrowingLimitPercent", |number| number >= 0, detail);
}

fn check_response(response: &Value, errors: &mut Errors) {
    let path = "spec.limited.limitResponse";
    let queuing = &response["queuing"];
    let queuing_path = format!("{path}.queuing");
    match text(response, "type") {
        "Reject" if !queuing.is_null() => {
            let detail = "must be nil if limited.limitResponse.type is not Limited";
            errors.push(FieldError::forbidden(queuing_path, detail));
        }
        "Reject" => {}
        "Queue" if queuing.is_null() => {
            let detail = "must not be empty if limited.limitResponse.type is Limited";
            errors.push(FieldError::required(queuing_path, detail));
        }
        "Queue" => check_queuing(queuing, &queuing_path, errors),
        other => {
            let types = ["Queue", "Reject"];
            errors.push(FieldError::not_supported(
                format!("{path}.type"),
                other,
                &types,
            ));
        }
    }
}

fn check_queuing(queuing: &Value, path: &str, errors: &mut Errors) {
    let [hand, queues, length] = QUEUING.map(|(field, _)| number(queuing, field));
    let mut invalid = |field: &str, value: i64, detail: String| {
        errors.push(FieldError::invalid(
            format!("{path}.{field}"),
            value,
            detail,
        ));
    };
    let positive = "must be positive";
    if length <= 0 {
        invalid("queueLengthLimit", length, positive.to_owned());
    }

    if queues <= 0 {
        invalid("queues", queues, positive.to_owned());
    } else if queues > MAX_QUEUES {
        invalid(
            "queues",
            queues,
            format!("must not be greater than {MAX_QUEUES}"),
        );
    }

    if hand <= 0 {
        invalid("handSize", hand, positive.to_owned());
    } else if hand > queues {
        invalid(
            "handSize",
            hand,
            format!("should not be greater than queues ({queues})"),
        );
    } else if hand_bits(queues, hand) > MAX_HAND_BITS {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {MAX_HAND_BITS}"
        );
        invalid("handSize", hand, detail);
    }
}

/// Returns the bits of entropy that shuffle sharding needs to choose `hand` out of `deck` queues.
fn hand_bits(deck: i64, hand: i64) -> u32 {
    let cards = (0..hand.min(i64::from(u8::MAX))).map(|dealt| (deck - dealt) as f64);
    cards.map(f64::log2).sum::<f64>().ceil() as u32
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn invalid_fields(name: &str, spec: Value) -> Vec<String> {
        let mut object = json!({"metadata": {"name": name}, "spec": spec});
        PriorityLevelConfiguration.default(&mut object);
        let mut errors = Errors::new();
        PriorityLevelConfiguration.validate(&object, &mut errors);
        errors.into_iter().map(|error| error.field).collect()
    }

    fn queue(queuing: Value) -> Value {
        json!({"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": queuing}}})
    }

    #[test]
    fn shares_and_queuing_are_validated() {
        assert_eq!(invalid_fields("a", queue(json!({}))), [""; 0]);
        let hand = "spec.limited.limitResponse.queuing.handSize";
        assert_eq!(invalid_fields("a", queue(json!({"queues": 5}))), [hand]);
        // A `handSize` of 12 is rejected: choosing 12 of the default 64 queues needs 71 hash bits, and the limit is 60.
        // The default `handSize` of 8 needs 48.
        assert_eq!(invalid_fields("a", queue(json!({"handSize": 12}))), [hand]);
        assert_eq!(
            invalid_fields("a", json!({"type": "Limited"})),
            ["spec.limited"]
        );
        let shares = json!({"type": "Limited", "limited": {"nominalConcurrencyShares": -1, "lendablePercent": 101,
            "limitResponse": {"type": "Reject"}}});
        let paths = ["nominalConcurrencyShares", "lendablePercent"];
        let paths = paths.map(|field| format!("spec.limited.{field}"));
        assert_eq!(invalid_fields("a", shares), paths);
    }

    #[test]
    fn only_the_exempt_level_has_type_exempt() {
        let exempt =
            |shares: i64| json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": shares}});
        assert_eq!(invalid_fields("a", exempt(0)), ["spec.type"]);
        assert_eq!(invalid_fields("exempt", exempt(7)), [""; 0]);
        let limited = json!({"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}});
        assert_eq!(
            invalid_fields("exempt", limited.clone()),
            ["spec.type", "spec"]
        );
        assert_eq!(invalid_fields("catch-all", limited), ["spec"]);
    }
}
