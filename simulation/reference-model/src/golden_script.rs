//! Golden scripts for controllers: each step is a user action followed by the controller's expected writes.
//!
//! A golden script (`KIND.script`) is stored next to its controller. Blank lines separate the steps:
//!
//! ```text
//! controller replication-controller
//! node a
//!
//! # Every pod comes from the template.
//! create
//!   apiVersion: v1
//!   kind: ReplicationController
//!   …
//! ----
//! create Pod default/web-* (2)
//! status ReplicationController default/web {"replicas":2}
//! ```
//!
//! `ipv6 CIDRS` converts the cluster to dual-stack, and `status KIND NAME` patches an object's status.
//!
//! Objects from both users and controllers pass through the real schema checks, defaulting, strategy and validation,
//! and a rejection appears in the output. [`run`] returns the text with the actual results. [`crashes`] reruns it with
//! a leader change after each write, and reports any run that ends in a different state.

use std::collections::BTreeMap;
use std::fmt::Display;

use jiff::SignedDuration;
use json_patch::merge;
use serde_json::Value;
use trireme_controllers::{Action, Intent, ObjectKey};
use trireme_model::cidr::Ipv6;
use trireme_model::json::text;
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::quantity::Quantity;
use trireme_model::{meta, schema};

use crate::cluster::{Rejection, World};

/// Separator between a step and its expected output.
const SEPARATOR: &str = "----";

/// The reason that a script fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScriptError {
    #[error("unknown step: {line}")]
    UnknownStep { line: String },
    /// An argument of a step is not the `expected` kind of value, such as "an exit code".
    #[error("{line}: not {expected}")]
    InvalidArgument {
        line: String,
        expected: &'static str,
    },
    /// The CIDRs or the YAML body of a step cannot be parsed.
    #[error("{line}: {cause}")]
    Syntax { line: String, cause: String },
    #[error("unknown kind {kind:?} in {api_version:?}")]
    UnknownKind { kind: String, api_version: String },
    #[error("unknown resource {0:?}")]
    UnknownResource(String),
    #[error("{kind} {name} not found")]
    NotFound { kind: String, name: String },
    #[error(
        "a leader change after write {write} ends in a different state:\n{crashed}\nwithout the leader \
         change:\n{undisturbed}"
    )]
    Diverged {
        write: u64,
        crashed: String,
        undisturbed: String,
    },
}

/// Runs a script and returns its text with the expected output of each step replaced by the actual output.
pub fn run(text: &str) -> Result<String, ScriptError> {
    let mut runner = Runner::default();
    let mut blocks = Vec::new();
    for block in text.trim_end().split("\n\n") {
        let step = block.split_once(SEPARATOR).map_or(block, |(step, _)| step);
        let outcome = runner.run_step(step)?;
        blocks.push(match outcome {
            None => block.to_owned(),
            Some(outcome) => format!("{}\n{SEPARATOR}\n{outcome}", step.trim_end()),
        });
    }
    Ok(blocks.join("\n\n") + "\n")
}

/// Tests that a script tolerates leader changes. The script is run once for each write that the controllers make in
/// it, with a leader change after that write. Every run must end in the same state as a run without a leader change.
/// Returns the number of writes.
pub fn crashes(text: &str) -> Result<u64, ScriptError> {
    let end = |crash_after: Option<u64>| {
        let mut runner = Runner::default();
        runner.world.crash_after = crash_after;
        for block in text.trim_end().split("\n\n") {
            runner.run_step(block.split_once(SEPARATOR).map_or(block, |(step, _)| step))?;
        }
        Ok::<_, ScriptError>((summary(&runner.world), runner.world.writes))
    };
    let (undisturbed, writes) = end(None)?;
    for write in 1..=writes {
        let (crashed, _) = end(Some(write))?;
        if crashed != undisturbed {
            return Err(ScriptError::Diverged {
                write,
                crashed,
                undisturbed,
            });
        }
    }
    Ok(writes)
}

struct Runner {
    world: World,
    /// The name of the controller under test. Only its writes appear in the script's output.
    controller: String,
}

impl Default for Runner {
    fn default() -> Runner {
        let mut world = World::new(0);
        world.deterministic = true;
        world.validates = true;
        world.add_namespace("default");
        world.settle();
        Runner {
            world,
            controller: String::new(),
        }
    }
}

impl Runner {
    /// Runs one step of a script, and returns the text that lists the controller's resulting writes. Returns
    /// `None` for a step that only sets up the test, such as `node a`.
    fn run_step(&mut self, step: &str) -> Result<Option<String>, ScriptError> {
        let mut lines = step.lines().filter(|line| !line.starts_with('#'));
        let mut outcome = None;
        while let Some(line) = lines.next() {
            let words: Vec<&str> = line.split_whitespace().collect();
            let syntax_error = |cause: &dyn Display| ScriptError::Syntax {
                line: line.to_owned(),
                cause: cause.to_string(),
            };
            let body = || {
                let body: Vec<&str> = lines.clone().collect();
                match schema::parse_yaml(body.join("\n").as_bytes()) {
                    Ok((value, _)) => Ok(value),
                    Err(error) => Err(syntax_error(&error)),
                }
            };
            let invalid_argument = |expected| ScriptError::InvalidArgument {
                line: line.to_owned(),
                expected,
            };

            let result = match words.as_slice() {
                [] => continue,
                ["controller", name] => {
                    self.controller = (*name).to_owned();
                    continue;
                }
                ["node", name] => {
                    self.world.add_node(name, "8", "8Gi");
                    self.world.settle();
                    continue;
                }
                ["pods", state @ ("ready" | "unready")] => {
                    self.world.pods_get_ready = *state == "ready";
                    continue;
                }
                ["end", code] => {
                    let code = code.parse().map_err(|_| invalid_argument("an exit code"))?;
                    self.world.terminate_pods(code);
                    Ok(())
                }
                ["usage", app, cpu, memory] => {
                    let milli = |text: &str| {
                        let quantity = Quantity::parse(text).ok();
                        let milli =
                            quantity.and_then(|quantity| i64::try_from(quantity.milli()).ok());
                        milli.ok_or_else(|| invalid_argument("a quantity"))
                    };
                    let usage = [("cpu", milli(cpu)?), ("memory", milli(memory)?)];
                    let usage = usage.map(|(resource, milli)| (resource.to_owned(), milli));
                    self.world.usage.insert((*app).to_owned(), usage.into());
                    self.world.measure();
                    Ok(())
                }
                ["ipv6", cidrs] => {
                    let cidrs: Ipv6 = cidrs.parse().map_err(|error| syntax_error(&error))?;
                    self.world.add_ipv6(cidrs);
                    Ok(())
                }
                ["create"] => {
                    let mut object = body()?;
                    let kind = kind(meta::api_version(&object), meta::kind(&object))?;
                    if kind.is_namespaced() && meta::namespace(&object).is_empty() {
                        meta::set_namespace(&mut object, "default");
                    }
                    self.world.create(&kind, object)
                }
                ["change", kind, name] => {
                    let kind = kind_by_resource(kind)?;
                    let patch = body()?;
                    let mut object = self.object(&kind, name)?;
                    merge(&mut object, &patch);
                    self.world.update(&kind, object)
                }
                ["status", kind, name] => {
                    let kind = kind_by_resource(kind)?;
                    let patch = body()?;
                    let mut object = self.object(&kind, name)?;
                    merge(&mut object["status"], &patch);
                    self.world.update_status(&kind, object)
                }
                ["delete", kind, name] => {
                    let kind = kind_by_resource(kind)?;
                    let object = self.object(&kind, name)?;
                    let key = ObjectKey::new(meta::namespace(&object), *name);
                    self.world.delete(&kind, key, None, "Background")
                }
                ["wait", seconds] => {
                    let seconds = seconds
                        .parse()
                        .map_err(|_| invalid_argument("a number of seconds"))?;
                    self.world.log.clear();
                    self.world.advance(SignedDuration::from_secs(seconds));
                    return Ok(Some(self.drain_writes()));
                }
                _ => {
                    return Err(ScriptError::UnknownStep {
                        line: line.to_owned(),
                    });
                }
            };
            self.world.log.clear();
            if let Err(rejection) = result {
                return Ok(Some(match rejection {
                    Rejection::Invalid(errors) => format!("refused: {}", errors.join("; ")),
                    other => format!("refused: {other:?}"),
                }));
            }

            self.world.settle();
            outcome = Some(self.drain_writes());
            // Stop parsing the step. The command on this line has used all remaining lines as its YAML body.
            break;
        }
        Ok(outcome)
    }

    fn object(&self, kind: &Kind, name: &str) -> Result<Value, ScriptError> {
        let namespace = if kind.is_namespaced() { "default" } else { "" };
        let found = self.world.get(kind, namespace, name);
        found.cloned().ok_or_else(|| ScriptError::NotFound {
            kind: kind.kind().to_owned(),
            name: name.to_owned(),
        })
    }

    /// Returns the controller's writes since the step began. Consecutive identical writes are collapsed with a count.
    fn drain_writes(&mut self) -> String {
        let mut log = std::mem::take(&mut self.world.log);
        log.retain(|(controller, _)| *controller == self.controller);
        if log.is_empty() {
            return "nothing".to_owned();
        }
        let runs = log.chunk_by(|first, second| first == second);
        let lines = runs.map(|run| match run.len() {
            1 => run[0].1.clone(),
            count => format!("{} ({count})", run[0].1),
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

fn kind(api_version: &str, name: &str) -> Result<Kind, ScriptError> {
    let found = Kinds::built_in().find_kind(api_version, name).cloned();
    found.ok_or_else(|| ScriptError::UnknownKind {
        kind: name.to_owned(),
        api_version: api_version.to_owned(),
    })
}

/// Looks up a kind by its resource name as used with `kubectl get`, such as `deployments.apps`.
fn kind_by_resource(resource: &str) -> Result<Kind, ScriptError> {
    let kinds = Kinds::built_in();
    let mut all = kinds.all().iter();
    let found = all.find(|kind| kind.group_resource() == resource).cloned();
    found.ok_or_else(|| ScriptError::UnknownResource(resource.to_owned()))
}

/// Returns an object's name, with the random suffix of a generated name replaced by `*`.
fn stable_name(object: &Value) -> String {
    match meta::generate_name(object) {
        "" => meta::name(object).to_owned(),
        base => format!("{base}*"),
    }
}

/// Formats a controller's planned write (intent) as a line of a script's expected output.
/// `world` is the state before the write.
pub(crate) fn describe(intent: &Intent, world: &World) -> Option<String> {
    let qualified_name = |namespace: &str, name: &str| match namespace {
        "" => name.to_owned(),
        namespace => format!("{namespace}/{name}"),
    };
    let of = |object: &Value| qualified_name(meta::namespace(object), &stable_name(object));
    let target = |kind: &Kind, namespace: &str, name: &str| {
        let name = match world.get(kind, namespace, name) {
            Some(current) => of(current),
            None => qualified_name(namespace, name),
        };
        format!("{} {name}", kind.kind())
    };
    Some(match &intent.action {
        Action::Create { kind, object, .. } => format!("create {} {}", kind.kind(), of(object)),
        Action::Update { kind, object } => format!("update {} {}", kind.kind(), of(object)),
        Action::UpdateStatus { kind, object } => {
            let mut status = object["status"].clone();
            without_times(&mut status);
            format!("status {} {} {status}", kind.kind(), of(object))
        }
        Action::Patch {
            kind,
            namespace,
            name,
            patch,
            ..
        } => {
            let patch = abbreviate_patch(patch.clone());
            format!("patch {} {patch}", target(kind, namespace, name))
        }
        Action::Delete {
            kind,
            namespace,
            name,
            ..
        } => format!("delete {}", target(kind, namespace, name)),
        Action::PopulateTokenSecret {
            namespace, name, ..
        } => format!("token for {}", qualified_name(namespace, name)),
        Action::FinalizeCrd { name, .. } => format!("finalize {name}"),
        Action::SignCsr { request } => format!("certify {}", of(request)),
        Action::Bind { .. } | Action::FinalizeNamespace { .. } | Action::Record => return None,
    })
}

/// Removes the preconditions from a patch, and replaces its references, which contain UIDs, with names.
fn abbreviate_patch(mut patch: Value) -> Value {
    if let Some(metadata) = patch["metadata"].as_object_mut() {
        metadata.remove("uid");
        metadata.remove("resourceVersion");
    }
    if let Some(Value::Array(owners)) = patch.pointer_mut("/metadata/ownerReferences") {
        for owner in owners {
            *owner = format!("{}/{}", text(owner, "kind"), text(owner, "name")).into();
        }
    }
    if let Some(claim @ Value::Object(_)) = patch.pointer_mut("/spec/claimRef") {
        *claim = format!("{}/{}", text(claim, "namespace"), text(claim, "name")).into();
    }
    patch
}

fn without_times(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.retain(|name, _| !name.ends_with("Time") && name != "allocationTimestamp");
            map.values_mut().for_each(without_times);
        }
        Value::Array(list) => list.iter_mut().for_each(without_times),
        _ => {}
    }
}

/// Summarizes the objects in the cluster, ignoring generated names and timestamps.
fn summary(world: &World) -> String {
    let mut counts_by_object: BTreeMap<String, usize> = BTreeMap::new();
    for ((kind, _), object) in &world.objects {
        // Cut the name off at `uid-`, because the name of a provisioned volume contains the UID of its
        // PersistentVolumeClaim. Simulated UIDs depend on the total number of writes, so they differ between runs.
        let name = stable_name(object);
        let name = name.split("uid-").next().unwrap_or_default();
        let line = format!("{} {name}", kind.kind());
        let format_field = |field: &str| match &object["status"][field] {
            Value::Null => String::new(),
            value => format!(" {field} {value}"),
        };
        let counts: Vec<String> = ["replicas", "readyReplicas", "availableReplicas", "phase"]
            .into_iter()
            .map(format_field)
            .collect();
        *counts_by_object.entry(line + &counts.concat()).or_default() += 1;
    }
    counts_by_object
        .into_iter()
        .map(|(line, count)| format!("{line} ({count})\n"))
        .collect()
}
