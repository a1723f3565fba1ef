//! `DeleteOptions`, parsed from a request body or from query parameters.

use serde_json::json;
use trireme_model::status::Status;
use trireme_model::{Value, meta};

use super::params;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Propagation {
    Background,
    Foreground,
    Orphan,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct DeleteOptions {
    pub grace_seconds: Option<i64>,
    pub propagation: Option<Propagation>,
    pub uid: String,
    pub resource_version: String,
    pub dry_run: bool,
}

impl DeleteOptions {
    /// Parses a DeleteOptions body. As in Kubernetes, the query parameters are used only if the body is null.
    pub fn parse(body: &Value, params: &params::Params) -> Result<DeleteOptions, Status> {
        let mut options = DeleteOptions::default();
        let field = |name: &str| body.get(name).filter(|value| !value.is_null());
        if body.is_object() {
            let kind = meta::kind(body);
            if !kind.is_empty() && kind != "DeleteOptions" {
                return Err(Status::bad_request(format!(
                    "decoded object cannot be converted to DeleteOptions: {kind}"
                )));
            }
            if let Some(grace) = field("gracePeriodSeconds") {
                options.grace_seconds = Some(
                    grace
                        .as_i64()
                        .ok_or_else(|| type_error("gracePeriodSeconds", "a number"))?,
                );
            }
            if let Some(policy) = field("propagationPolicy") {
                let policy = policy
                    .as_str()
                    .ok_or_else(|| type_error("propagationPolicy", "a string"))?;
                options.propagation = Some(propagation(policy)?);
            }
            if let Some(orphan) = field("orphanDependents") {
                let orphan = orphan
                    .as_bool()
                    .ok_or_else(|| type_error("orphanDependents", "a boolean"))?;
                options.set_orphan(orphan)?;
            }
            if let Some(preconditions) = field("preconditions") {
                let text = |name: &str| {
                    preconditions
                        .get(name)
                        .and_then(Value::as_str)
                        .unwrap_or("")
                        .to_owned()
                };
                options.uid = text("uid");
                options.resource_version = text("resourceVersion");
            }
            let dry_run: Vec<String> = field("dryRun")
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .map(|value| value.as_str().unwrap_or("?").to_owned())
                .collect();
            options.dry_run = params::dry_run("DeleteOptions", &dry_run)?;
        } else {
            if let Some(grace) = params.number("gracePeriodSeconds")? {
                options.grace_seconds = Some(i64::try_from(grace).unwrap_or(i64::MAX));
            }
            if params.has("propagationPolicy") {
                options.propagation = Some(propagation(params.text("propagationPolicy"))?);
            }
            if let Some(orphan) = params.optional_flag("orphanDependents") {
                options.set_orphan(orphan)?;
            }
        }

        options.dry_run |= params::dry_run("DeleteOptions", params.all("dryRun"))?;
        // A negative grace period is treated as one second, which is the shortest grace period of a graceful deletion.
        options.grace_seconds = options
            .grace_seconds
            .map(|seconds| if seconds < 0 { 1 } else { seconds });
        Ok(options)
    }

    /// Serializes the options as a Kubernetes DeleteOptions object. Fields that the options of all write requests
    /// share, such as `dryRun`, are omitted.
    pub fn to_value(&self) -> Value {
        let mut value = json!({ "kind": "DeleteOptions" });
        if let Some(seconds) = self.grace_seconds {
            value["gracePeriodSeconds"] = seconds.into();
        }
        if let Some(propagation) = self.propagation {
            value["propagationPolicy"] = format!("{propagation:?}").into();
        }
        for (field, text) in [
            ("uid", &self.uid),
            ("resourceVersion", &self.resource_version),
        ] {
            if !text.is_empty() {
                value["preconditions"][field] = text.as_str().into();
            }
        }
        value
    }

    fn set_orphan(&mut self, orphan: bool) -> Result<(), Status> {
        if self.propagation.is_some() {
            return Err(Status::bad_request(
                "propagationPolicy: Invalid value: orphanDependents and deletionPropagation cannot be both set",
            ));
        }
        self.propagation = Some(if orphan {
            Propagation::Orphan
        } else {
            Propagation::Background
        });
        Ok(())
    }
}

fn type_error(field: &str, expected: &str) -> Status {
    Status::bad_request(format!("DeleteOptions: {field}: must be {expected}"))
}

pub(crate) fn propagation(text: &str) -> Result<Propagation, Status> {
    match text {
        "Background" => Ok(Propagation::Background),
        "Foreground" => Ok(Propagation::Foreground),
        "Orphan" => Ok(Propagation::Orphan),
        other => Err(Status::bad_request(format!(
            "propagationPolicy: Unsupported value: {other:?}: supported values: \"Background\", \"Foreground\", \"Orphan\""
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_come_in_the_body_or_the_query() {
        let parse = |body: Value, query: &str| {
            DeleteOptions::parse(&body, &params::Params::parse(Some(query)))
                .map_err(|status| status.code)
        };
        let options = parse(
            json!({"gracePeriodSeconds": 3, "propagationPolicy": "Foreground",
            "preconditions": {"uid": "u"}, "dryRun": ["All"]}),
            "",
        )
        .unwrap();
        assert_eq!(
            (options.grace_seconds, options.uid.as_str(), options.dry_run),
            (Some(3), "u", true)
        );
        assert_eq!(options.propagation, Some(Propagation::Foreground));
        assert_eq!(
            parse(Value::Null, "gracePeriodSeconds=4")
                .unwrap()
                .grace_seconds,
            Some(4)
        );
        assert_eq!(
            parse(json!({"propagationPolicy": "Sideways"}), "").err(),
            Some(400)
        );
        assert_eq!(
            parse(json!({"gracePeriodSeconds": "x"}), "").err(),
            Some(400)
        );
        assert_eq!(parse(json!({"kind": "Pod"}), "").err(), Some(400));
    }
}
