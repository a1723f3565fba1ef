//! Binds a stored pod or updates its status without decoding the rest of it.
//!
//! Those are most of a cluster's writes, and neither reads nor changes three quarters of a typical pod: the containers,
//! the labels and annotations, and the `managedFields` entry of the pod's creator. These parts are copied as they are.

use std::collections::BTreeMap;

use memchr::memmem;
use serde_json::Map;
use trireme_json_scanner::{Scanner, unquote};
use trireme_model::{Value, meta};
use trireme_rules::apply::MAX_UPDATE_MANAGERS;

use super::{METADATA_PREFIX, Stored};

/// The members of `metadata` that are not decoded.
const ENCODED_METADATA: [&[u8]; 3] = [b"annotations", b"labels", b"ownerReferences"];
/// The members of `spec` that the binding and the validation of a status read, besides the containers.
const DECODED_SPEC: [&str; 4] = [
    "nodeName",
    "resourceClaims",
    "restartPolicy",
    "schedulingGates",
];
const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];
const DECODED_CONTAINER: [&str; 3] = ["name", "restartPolicy", "restartPolicyRules"];
/// The members by which `managedFields` is sorted.
const MANAGER_ORDER: [&str; 5] = ["operation", "time", "manager", "subresource", "apiVersion"];

/// The members of a JSON object, by name. Their values are JSON.
#[derive(Default)]
struct Members<'a>(BTreeMap<&'a [u8], &'a [u8]>);

impl<'a> Members<'a> {
    fn scan(scanner: &mut Scanner<'a>) -> Option<Members<'a>> {
        let mut members = Members::default();
        scanner.object(|name, scanner| members.read(name, scanner))?;
        Some(members)
    }

    fn read(&mut self, name: &'a [u8], scanner: &mut Scanner<'a>) -> Option<()> {
        self.0.insert(name, scanner.value()?);
        Some(())
    }

    fn get(&self, name: &str) -> Option<&'a [u8]> {
        self.0.get(name.as_bytes()).copied()
    }

    fn set(&mut self, name: &'a str, json: &'a [u8]) {
        self.0.insert(name.as_bytes(), json);
    }

    fn decode(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Value> {
        let mut object = Map::new();
        for (name, json) in self.0.iter().filter(|(name, _)| is_wanted(name)) {
            let name = str::from_utf8(name).ok()?.to_owned();
            object.insert(name, meta::read_whole(json).ok()?);
        }
        Some(Value::Object(object))
    }

    fn decode_only(&self, names: &[&str]) -> Option<Value> {
        self.decode(|name| names.iter().any(|wanted| wanted.as_bytes() == name))
    }

    /// Returns the length of the members as a JSON object, plus at most one byte.
    fn json_bytes(&self) -> usize {
        let members = self.0.iter();
        let lengths = members.map(|(name, json)| name.len() + json.len() + "\"\":,".len());
        lengths.sum::<usize>() + "{}".len()
    }

    /// Appends the members, without the braces around them.
    fn write(&self, out: &mut Vec<u8>) {
        for (index, (name, json)) in self.0.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            for part in [b"\"", *name, b"\":", *json] {
                out.extend_from_slice(part);
            }
        }
    }

    fn to_json(&self) -> Vec<u8> {
        let mut json = Vec::with_capacity(self.json_bytes());
        json.push(b'{');
        self.write(&mut json);
        json.push(b'}');
        json
    }
}

/// A stored pod, split into its members.
#[derive(Default)]
pub(crate) struct PartialPod<'a> {
    /// The top-level members other than `metadata` and `spec`.
    root: Members<'a>,
    /// The metadata other than `managedFields`.
    metadata: Members<'a>,
    spec: Members<'a>,
    /// The `managedFields` entries that an update of the status can affect.
    status_managers: Vec<Members<'a>>,
    other_managers: Vec<Members<'a>>,
}

impl<'a> PartialPod<'a> {
    /// Splits a pod, and returns it with its decoded part. Returns `None` if the pod must be decoded as a whole.
    pub fn decode(stored: &'a Stored) -> Option<(PartialPod<'a>, Value)> {
        let mut pod = PartialPod::default();
        Scanner::new(&stored.raw).object(|name, scanner| match name {
            b"metadata" => pod.scan_metadata(scanner),
            b"spec" => scanner.object(|name, scanner| pod.spec.read(name, scanner)),
            _ => pod.root.read(name, scanner),
        })?;

        let mut object = pod.decoded_part()?;
        meta::set_resource_version(&mut object, &stored.mod_revision.to_string());

        // One more manager would make the oldest ones merge. A missing QoS class is computed from the containers.
        let managers = pod.status_managers.len() + pod.other_managers.len();
        let is_ordinary =
            managers < MAX_UPDATE_MANAGERS && object["status"]["qosClass"].is_string();
        is_ordinary.then_some((pod, object))
    }

    fn scan_metadata(&mut self, scanner: &mut Scanner<'a>) -> Option<()> {
        scanner.object(|name, scanner| match name {
            b"managedFields" => scanner.list(|scanner| self.scan_manager(scanner)),
            _ => self.metadata.read(name, scanner),
        })
    }

    fn scan_manager(&mut self, scanner: &mut Scanner<'a>) -> Option<()> {
        let entry = Members::scan(scanner)?;
        let may_own_status = memmem::find(entry.get("fieldsV1")?, b"\"f:status\"").is_some();
        match may_own_status || entry.get("subresource").is_some() {
            true => self.status_managers.push(entry),
            false => self.other_managers.push(entry),
        }
        Some(())
    }

    fn decoded_part(&self) -> Option<Value> {
        let mut object = self.root.decode(|_| true)?;
        object["metadata"] = self
            .metadata
            .decode(|name| !ENCODED_METADATA.contains(&name))?;
        let managers = self.status_managers.iter();
        let managers = managers.map(|entry| entry.decode(|_| true));
        meta::set_managed_fields(&mut object, managers.collect::<Option<_>>()?);

        object["spec"] = self.spec.decode_only(&DECODED_SPEC)?;
        for list in CONTAINER_LISTS {
            if let Some(json) = self.spec.get(list) {
                object["spec"][list] = decode_containers(json)?.into();
            }
        }
        Some(object)
    }

    /// Returns the stored pod with the `spec.nodeName`, the status and the status managers of `updated`, which is the
    /// decoded part after the write.
    pub fn encode(self, updated: &Value) -> Option<Vec<u8>> {
        let node_name = serde_json::to_vec(&updated["spec"]["nodeName"]).ok()?;
        let status = serde_json::to_vec(updated.get("status")?).ok()?;
        let managed_fields = merge_managers(self.other_managers, updated)?;

        let mut metadata = self.metadata;
        if managed_fields != b"[]" {
            metadata.set("managedFields", &managed_fields);
        }
        let mut spec = self.spec;
        if updated["spec"]["nodeName"].is_string() {
            spec.set("nodeName", &node_name);
        }
        let spec = spec.to_json();
        let mut root = self.root;
        root.set("spec", &spec);
        root.set("status", &status);

        let capacity = METADATA_PREFIX.len() + metadata.json_bytes() + root.json_bytes();
        let mut json = Vec::with_capacity(capacity);
        json.extend_from_slice(METADATA_PREFIX);
        metadata.write(&mut json);
        json.extend_from_slice(b"},");
        root.write(&mut json);
        json.push(b'}');
        Some(json)
    }
}

fn decode_containers(json: &[u8]) -> Option<Vec<Value>> {
    let mut containers = Vec::new();
    Scanner::new(json).list(|scanner| {
        containers.push(Members::scan(scanner)?.decode_only(&DECODED_CONTAINER)?);
        Some(())
    })?;
    Some(containers)
}

/// Returns the JSON of `managedFields` with the entries of `updated` and the `others`.
fn merge_managers(others: Vec<Members<'_>>, updated: &Value) -> Option<Vec<u8>> {
    let updated = serde_json::to_vec(&updated["metadata"]["managedFields"]).ok()?;
    let mut entries = others;
    if updated != b"null" {
        Scanner::new(&updated).list(|scanner| {
            entries.push(Members::scan(scanner)?);
            Some(())
        })?;
    }
    entries.sort_by_key(|entry| MANAGER_ORDER.map(|name| entry.get(name).and_then(unquote)));

    let entries: Vec<Vec<u8>> = entries.iter().map(Members::to_json).collect();
    Some([b"[", &entries.join(&b',')[..], b"]"].concat())
}
