//! Operation histories in Jepsen's format: client invocations, completions and faults as separate events in time order.
//! Serialized as JSON Lines and as EDN.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use trireme_check::history::Outcome;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Type {
    Invoke,
    /// The operation succeeded.
    Ok,
    /// The operation definitely did not take effect.
    Fail,
    /// The outcome of the operation is unknown. This type also marks the events that record the start and end of an
    /// injected fault.
    Info,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Nanoseconds since the start of the history.
    pub time_ns: u64,
    /// Number of the logical client (a Jepsen process) that ran the operation, or `None` if the event records an
    /// injected fault.
    pub process: Option<u64>,
    #[serde(rename = "type")]
    pub kind: Type,
    pub f: String,
    /// The object that the operation reads or writes. The histories of different keys are independent of each other.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String,
    #[serde(default)]
    pub value: Value,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// The server that received the request.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub server: String,
}

struct Shared {
    begin: Instant,
    events: Mutex<Vec<Event>>,
    processes: AtomicU64,
}

/// Thread-safe event recorder. Clones append to the same history.
#[derive(Clone)]
pub struct Recorder(Arc<Shared>);

impl Default for Recorder {
    fn default() -> Self {
        Self(Arc::new(Shared {
            begin: Instant::now(),
            events: Mutex::default(),
            processes: AtomicU64::new(0),
        }))
    }
}

impl Recorder {
    pub fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.0.begin.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Appends an event. The clock is read under the lock, so that event order matches time order.
    fn push(&self, mut event: Event) {
        let mut events = self.0.events.lock().unwrap_or_else(PoisonError::into_inner);
        event.time_ns = u64::try_from(self.0.begin.elapsed().as_nanos()).unwrap_or(u64::MAX);
        events.push(event);
    }

    /// Records a fault event.
    pub fn fault(&self, f: &str, value: &str) {
        self.push(Event {
            time_ns: 0,
            process: None,
            kind: Type::Info,
            f: f.to_owned(),
            key: String::new(),
            value: value.into(),
            error: String::new(),
            server: String::new(),
        });
    }

    /// Returns a new logical process: a client that runs one operation at a time.
    pub fn process(&self, server: &str) -> Process {
        Process {
            recorder: self.clone(),
            number: self.0.processes.fetch_add(1, Ordering::Relaxed),
            server: server.to_owned(),
        }
    }

    pub fn events(&self) -> Vec<Event> {
        let events = self.0.events.lock().unwrap_or_else(PoisonError::into_inner);
        events.clone()
    }
}

pub struct Process {
    recorder: Recorder,
    number: u64,
    server: String,
}

impl Process {
    pub fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    fn push(&self, kind: Type, f: &str, key: &str, value: Value, error: String) {
        self.recorder.push(Event {
            time_ns: 0,
            process: Some(self.number),
            kind,
            f: f.to_owned(),
            key: key.to_owned(),
            value,
            error,
            server: self.server.clone(),
        });
    }

    pub fn invoke(&self, f: &str, key: &str, value: Value) {
        self.push(Type::Invoke, f, key, value, String::new());
    }

    pub fn ok(&self, f: &str, key: &str, value: Value) {
        self.push(Type::Ok, f, key, value, String::new());
    }

    pub fn fail(&self, f: &str, key: &str, value: Value, error: String) {
        self.push(Type::Fail, f, key, value, error);
    }

    /// Records that the outcome of an operation is unknown. The operation may still take effect, so the client
    /// continues under a new Jepsen process number, as Jepsen's checkers expect.
    pub fn info(&mut self, f: &str, key: &str, value: Value, error: String) {
        self.push(Type::Info, f, key, value, error);
        self.number = self.recorder.0.processes.fetch_add(1, Ordering::Relaxed);
    }
}

/// One client operation in the test history, built from its invocation event and its completion event.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    pub f: String,
    pub input: Value,
    /// The result of a successful operation, or null.
    pub output: Value,
    pub outcome: Outcome,
    /// `invoked` is the index of the invocation event in the history. `returned` is the index of the completion event,
    /// or `usize::MAX` if there was no response.
    pub invoked: usize,
    pub returned: usize,
    pub began_ns: u64,
    pub ended_ns: Option<u64>,
}

/// Pairs each invocation with its completion. Returns the resulting operations, grouped by key and in invocation order.
pub fn operations(events: &[Event]) -> BTreeMap<String, Vec<Operation>> {
    let mut keys: BTreeMap<String, Vec<Operation>> = BTreeMap::new();
    let mut open: BTreeMap<u64, (&str, usize)> = BTreeMap::new();
    for (position, event) in events.iter().enumerate() {
        let Some(process) = event.process else {
            continue;
        };
        if event.kind == Type::Invoke {
            let of_key = keys.entry(event.key.clone()).or_default();
            open.insert(process, (&event.key, of_key.len()));
            of_key.push(Operation {
                f: event.f.clone(),
                input: event.value.clone(),
                output: Value::Null,
                outcome: Outcome::Unknown,
                invoked: position,
                returned: usize::MAX,
                began_ns: event.time_ns,
                ended_ns: None,
            });
            continue;
        }

        let Some((key, index)) = open.remove(&process) else {
            continue;
        };
        let Some(operation) = keys.get_mut(key).and_then(|of_key| of_key.get_mut(index)) else {
            continue;
        };
        operation.ended_ns = Some(event.time_ns);
        match event.kind {
            Type::Ok => {
                operation.outcome = Outcome::Done;
                operation.output = event.value.clone();
                operation.returned = position;
            }
            Type::Fail => {
                operation.outcome = Outcome::Failed;
                operation.returned = position;
            }
            Type::Info | Type::Invoke => {}
        }
    }
    keys
}

pub fn to_json_lines(events: &[Event]) -> Result<String> {
    let mut text = String::new();
    for event in events {
        text.push_str(&serde_json::to_string(event)?);
        text.push('\n');
    }
    Ok(text)
}

/// Parses the output of [`to_json_lines`].
pub fn from_json_lines(text: &str) -> Result<Vec<Event>> {
    let lines = text.lines().enumerate();
    let lines = lines.filter(|(_, line)| !line.trim().is_empty());
    lines
        .map(|(index, line)| {
            serde_json::from_str(line).with_context(|| format!("line {}", index + 1))
        })
        .collect()
}

/// Serializes events as EDN for `jepsen.history`. Keyed values become `[key value]` tuples, as in `jepsen.independent`.
pub fn to_edn(events: &[Event]) -> String {
    let mut text = String::new();
    for (index, event) in events.iter().enumerate() {
        let kind = match event.kind {
            Type::Invoke => "invoke",
            Type::Ok => "ok",
            Type::Fail => "fail",
            Type::Info => "info",
        };
        let process = match event.process {
            Some(number) => number.to_string(),
            None => ":nemesis".to_owned(),
        };
        let mut value = edn(&event.value);
        if !event.key.is_empty() {
            value = format!("[{} {value}]", edn(&Value::from(event.key.as_str())));
        }
        text.push_str(&format!(
            "{{:index {index}, :time {}, :type :{kind}, :process {process}, :f :{}, :value {value}",
            event.time_ns, event.f
        ));
        for (name, field) in [("error", &event.error), ("node", &event.server)] {
            if !field.is_empty() {
                text.push_str(&format!(", :{name} {}", edn(&Value::from(field.as_str()))));
            }
        }
        text.push_str("}\n");
    }
    text
}

fn edn(value: &Value) -> String {
    match value {
        Value::Null => "nil".to_owned(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(edn).collect();
            format!("[{}]", items.join(" "))
        }
        Value::Object(fields) => {
            let fields: Vec<String> = fields
                .iter()
                .map(|(name, value)| format!("{} {}", edn(&Value::from(name.as_str())), edn(value)))
                .collect();
            format!("{{{}}}", fields.join(", "))
        }
        // Numbers, booleans and strings, including Unicode escapes, have the same syntax in JSON and EDN.
        plain => plain.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn history_round_trips_and_pairs_operations() {
        let recorder = Recorder::default();
        let mut one = recorder.process("server-1");
        let other = recorder.process("server-2");
        one.invoke("write", "x", json!(3));
        other.invoke("read", "x", Value::Null);
        recorder.fault("kill", "server-1");
        other.ok("read", "x", json!(3));
        one.info("write", "x", json!(3), "no answer: \"reset\"".into());
        one.invoke("read", "y", Value::Null);
        one.fail("read", "y", Value::Null, "not sent".into());
        let events = recorder.events();
        let text = to_json_lines(&events).unwrap();
        assert_eq!(from_json_lines(&text).unwrap(), events);
        assert!(
            from_json_lines("\n{")
                .unwrap_err()
                .to_string()
                .contains("line 2")
        );

        let paired = operations(&events);
        let x = &paired["x"];
        assert_eq!(
            (x[0].outcome, x[0].returned),
            (Outcome::Unknown, usize::MAX)
        );
        assert_eq!((x[1].outcome, &x[1].output), (Outcome::Done, &json!(3)));
        assert_eq!(paired["y"][0].outcome, Outcome::Failed);

        let edn = to_edn(&events);
        let lines: Vec<&str> = edn.lines().collect();
        assert!(lines[0].ends_with(
            ":type :invoke, :process 0, :f :write, :value [\"x\" 3], :node \"server-1\"}"
        ));
        assert!(lines[2].contains(":process :nemesis, :f :kill, :value \"server-1\"}"));
        assert!(lines[4].contains(":error \"no answer: \\\"reset\\\"\""));
        // After an unknown outcome, the client continues under a new process number.
        assert!(lines[5].contains(":process 2,"));
    }
}
