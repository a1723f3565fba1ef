//! An API client for the objects of one kind, modelled on client-go's typed and dynamic clients. This module also has
//! helpers that check the responses.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::TIMEOUT;
use crate::wire::{ApiConnection, JSON, PROTOBUF, StatusError, StreamingResponse, escaped};

pub const MERGE: &str = "application/merge-patch+json";
pub const STRATEGIC: &str = "application/strategic-merge-patch+json";
pub const JSON_PATCH: &str = "application/json-patch+json";
pub const APPLY: &str = "application/apply-patch+yaml";

/// Interval between checks while a test case waits for a condition. It is not shorter because many cases poll the API
/// server concurrently.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub struct Objects<'a> {
    pub wire: &'a ApiConnection,
    pub api_version: String,
    pub kind: &'a str,
    pub namespace: Option<&'a str>,
    /// Encoding of request bodies, and the preferred encoding of responses.
    pub media_type: &'static str,
}

impl<'a> Objects<'a> {
    /// Returns a copy of this client that encodes requests and responses as JSON, like client-go's dynamic client.
    pub fn dynamic(&self) -> Objects<'a> {
        Objects {
            media_type: JSON,
            ..self.clone()
        }
    }

    /// Returns a copy of this client whose requests apply to all namespaces.
    pub fn all_namespaces(&self) -> Objects<'a> {
        Objects {
            namespace: None,
            ..self.clone()
        }
    }

    pub fn plural(&self) -> String {
        let singular = self.kind.to_lowercase();
        match singular.strip_suffix('y') {
            Some(stem) => format!("{stem}ies"),
            None if singular.ends_with("ss") => format!("{singular}es"),
            None if singular.ends_with('s') => singular,
            None => format!("{singular}s"),
        }
    }

    /// Returns the URL path of this client's collection, with `rest` appended. `rest` can be empty, or a query string
    /// such as `?limit=1`. It can also be an object name, optionally followed by a subresource and a query string.
    pub fn path(&self, rest: &str) -> String {
        let root = if self.api_version == "v1" {
            "api"
        } else {
            "apis"
        };
        let namespace = self.namespace.map(|it| format!("/namespaces/{it}"));
        let slash = if rest.is_empty() || rest.starts_with('?') {
            ""
        } else {
            "/"
        };
        let namespace = namespace.unwrap_or_default();
        let plural = self.plural();
        format!(
            "/{root}/{}{namespace}/{plural}{slash}{rest}",
            self.api_version
        )
    }

    fn accept(&self) -> &'static str {
        match self.media_type {
            PROTOBUF => "application/vnd.kubernetes.protobuf, */*",
            _ => JSON,
        }
    }

    fn request(&self, method: &str, rest: &str, body: Option<(&str, &Value)>) -> Result<Value> {
        let line = format!("{method} {}", self.path(rest));
        self.wire.request(&line, self.accept(), body)
    }

    /// Sends a request with `object` as its body. If the object has no `kind`, this client's `apiVersion` and `kind`
    /// are filled in first.
    pub fn send(&self, method: &str, rest: &str, mut object: Value) -> Result<Value> {
        if object["kind"].is_null() {
            object["apiVersion"] = self.api_version.as_str().into();
            object["kind"] = self.kind.into();
        }
        self.request(method, rest, Some((self.media_type, &object)))
    }

    pub fn create(&self, object: Value) -> Result<Value> {
        let created = self.send("POST", "", object)?;
        revision(&created)?;
        Ok(created)
    }

    pub fn get(&self, rest: &str) -> Result<Value> {
        self.request("GET", rest, None)
    }

    pub fn list(&self, selector: &str) -> Result<Vec<Value>> {
        Ok(items(&self.get(&label_query(selector))?["items"]).to_vec())
    }

    pub fn expect_count(&self, selector: &str, count: usize) -> Result<()> {
        let actual = self.list(selector)?;
        let names: Vec<&str> = actual.iter().map(name).collect();
        ensure!(
            names.len() == count,
            "expected {count} {}, found {names:?}",
            self.plural()
        );
        Ok(())
    }

    pub fn patch(&self, rest: &str, media_type: &str, patch: &Value) -> Result<Value> {
        self.request("PATCH", rest, Some((media_type, patch)))
    }

    /// Patches an object. Checks that the response contains the patched fields and has a newer revision than `before`.
    pub fn patch_and_verify(
        &self,
        before: &Value,
        subresource: &str,
        media_type: &str,
        patch: &Value,
    ) -> Result<Value> {
        let after = self.patch(&format!("{}{subresource}", name(before)), media_type, patch)?;
        expect_fields(&after, patch)?;
        ensure!(
            revision(before)? < revision(&after)?,
            "resourceVersion did not advance: {after}"
        );
        Ok(after)
    }

    /// Performs a read-modify-write, retrying on conflict. `rest` is a name with an optional subresource.
    pub fn update(&self, rest: &str, change: &dyn Fn(&mut Value)) -> Result<Value> {
        let begin = Instant::now();
        loop {
            let mut object = self.get(rest.split('/').next().unwrap_or(rest))?;
            change(&mut object);
            match self.send("PUT", rest, object) {
                Err(error) if code(&error) == Some(409) && begin.elapsed() < TIMEOUT => {}
                written => return written,
            }
        }
    }

    /// Merges `fields` into the named object with an update (PUT) request, and checks that the response contains them.
    pub fn set(&self, rest: &str, fields: &Value) -> Result<Value> {
        let after = self.update(rest, &|object| merge(object, fields))?;
        expect_fields(&after, fields)?;
        Ok(after)
    }

    /// Deletes one object by name, or a collection by query.
    pub fn delete(&self, rest: &str) -> Result<Value> {
        let version = if self.media_type == JSON {
            "v1"
        } else {
            &self.api_version
        };
        self.send(
            "DELETE",
            rest,
            json!({"apiVersion": version, "kind": "DeleteOptions"}),
        )
    }

    pub fn expect_not_found(&self, name: &str) -> Result<()> {
        expect_error(self.get(name), 404, "NotFound").map(drop)
    }

    pub fn wait_for_deletion(&self, name: &str) -> Result<()> {
        wait_until(&format!("{name} is deleted"), &|| {
            self.expect_not_found(name)
        })
    }

    /// Polls the named object until the function `passes` returns `Ok` for it, and returns the object.
    pub fn wait_for(&self, name: &str, passes: &dyn Fn(&Value) -> Result<()>) -> Result<Value> {
        wait_until(&format!("{} {name}", self.kind), &|| {
            let object = self.get(name)?;
            passes(&object).map(|()| object)
        })
    }

    pub fn watch(&self, query: &str) -> Result<StreamingResponse> {
        let path = self.path(&format!("{query}&watch=true"));
        self.wire.open_stream(&path, self.accept())
    }

    /// Lists the objects that match the label selector, and returns a watch that starts at the list's
    /// `resourceVersion`.
    pub fn watch_from_list(&self, selector: &str) -> Result<StreamingResponse> {
        let query = label_query(selector);
        let after = revision(&self.get(&query)?)?;
        self.watch(&format!("{query}&resourceVersion={after}"))
    }

    /// Starts a streaming list (`sendInitialEvents`), as informers do. The query must not match any object yet, so the
    /// first event must be the bookmark that ends the initial events.
    pub fn streaming_list(&self, query: &str) -> Result<StreamingResponse> {
        let mut watch = self.watch(&format!(
            "{query}&allowWatchBookmarks=true&resourceVersionMatch=NotOlderThan&sendInitialEvents=true&timeout=7m0s&timeoutSeconds=420"
        ))?;
        let (type_, bookmark) = watch.event()?;
        ensure!(
            type_ == "BOOKMARK",
            "expected a BOOKMARK, got {type_} {bookmark}"
        );
        let annotations = json!({"k8s.io/initial-events-end": "true"});
        expect_fields(
            &bookmark,
            &json!({"kind": self.kind, "metadata": {"annotations": annotations}}),
        )?;
        Ok(watch)
    }
}

pub fn label_query(selector: &str) -> String {
    format!("?labelSelector={}", escaped(selector))
}

/// Returns the next event that is not a bookmark.
pub fn next_event(watch: &mut StreamingResponse) -> Result<(String, Value)> {
    loop {
        let (type_, object) = watch.event().context("failed to read a watch event")?;
        if type_ != "BOOKMARK" {
            return Ok((type_, object));
        }
    }
}

/// Reads a watch until an event of type `expected` arrives whose object contains `fields`. Only `MODIFIED` events may
/// precede that event.
pub fn expect_event(
    watch: &mut StreamingResponse,
    expected: &str,
    fields: &Value,
) -> Result<Value> {
    loop {
        let (type_, object) = next_event(watch)?;
        if type_ == expected && expect_fields(&object, fields).is_ok() {
            return Ok(object);
        }
        ensure!(
            type_ == "MODIFIED",
            "expected {expected} with {fields}, got {type_} {object}"
        );
    }
}

pub fn wait_until<T>(description: &str, check: &dyn Fn() -> Result<T>) -> Result<T> {
    let pausing = || check().inspect_err(|_| std::thread::sleep(POLL_INTERVAL));
    Ok(e2e::eventually(description, TIMEOUT, pausing)?.0)
}

fn code(error: &anyhow::Error) -> Option<u16> {
    error
        .downcast_ref::<StatusError>()
        .map(|status_error| status_error.code)
}

/// Checks that a request failed with this code and reason, and returns its `Status`.
pub fn expect_error(outcome: Result<Value>, expected: u16, reason: &str) -> Result<Value> {
    let error = match outcome {
        Ok(response) => bail!("expected {expected} {reason}, got {response}"),
        Err(error) => error,
    };
    match error.downcast_ref::<StatusError>() {
        Some(it) if it.code == expected && it.status["reason"] == reason => Ok(it.status.clone()),
        _ => Err(error.context(format!("expected {expected} {reason}"))),
    }
}

/// Checks that `actual` contains the fields of `expected`. Lists must have the same length, and `null` means that the
/// field must be absent.
pub fn expect_fields(actual: &Value, expected: &Value) -> Result<()> {
    fn is_subset(actual: &Value, expected: &Value) -> bool {
        match (actual, expected) {
            (Value::Object(_), Value::Object(fields)) => fields
                .iter()
                .all(|(key, value)| is_subset(&actual[key], value)),
            (Value::Array(actual), Value::Array(expected)) => {
                actual.len() == expected.len()
                    && actual.iter().zip(expected).all(|(a, b)| is_subset(a, b))
            }
            _ => actual == expected,
        }
    }
    ensure!(
        is_subset(actual, expected),
        "expected {expected} in {}",
        without_managed_fields(actual)
    );
    Ok(())
}

/// Returns the first list item that contains the given fields.
pub fn find_item<'a>(list: &'a Value, expected: &Value) -> Result<&'a Value> {
    let actual = items(list)
        .iter()
        .find(|it| expect_fields(it, expected).is_ok());
    actual.with_context(|| format!("no item matches {expected} in {list}"))
}

pub fn expect_condition(object: &Value, expected: &Value) -> Result<()> {
    let status = &object["status"];
    let actual = find_item(&status["conditions"], expected);
    actual
        .map(drop)
        .with_context(|| format!("the status is {status}"))
}

fn without_managed_fields(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
    object
}

pub fn merge(object: &mut Value, fields: &Value) {
    match (object, fields) {
        (Value::Object(object), Value::Object(fields)) => {
            for (key, value) in fields {
                merge(object.entry(key).or_insert(Value::Null), value);
            }
        }
        (object, value) => *object = value.clone(),
    }
}

pub fn with(mut object: Value, fields: Value) -> Value {
    merge(&mut object, &fields);
    object
}

pub fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

/// Returns an object's `resourceVersion` as a number. Fails unless it is a positive decimal number without leading
/// zeros. That format is required because clients may compare resource versions.
pub fn revision(object: &Value) -> Result<u128> {
    let written = text(&object["metadata"]["resourceVersion"]);
    let number = written
        .parse()
        .ok()
        .filter(|_| !written.starts_with(['0', '+']));
    number.with_context(|| format!("resourceVersion is not a comparable number: {object}"))
}
