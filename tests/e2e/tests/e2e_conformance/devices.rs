//! Conformance cases for the Dynamic Resource Allocation (DRA) kinds. The cases use every API verb and patch type, and
//! check that watches receive each change.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{
    APPLY, JSON_PATCH, MERGE, Objects, STRATEGIC, expect_fields, label_query, name, next_event,
    revision, with,
};
use crate::wire::StreamingResponse;
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    ("CRUD Tests resource.k8s.io/v1 DeviceClass", classes),
    ("CRUD Tests resource.k8s.io/v1 ResourceClaim", claims),
    (
        "CRUD Tests resource.k8s.io/v1 ResourceClaimTemplate",
        templates,
    ),
    ("CRUD Tests resource.k8s.io/v1 ResourceSlice", slices),
];

const RESOURCE: &str = "resource.k8s.io/v1";
const LABEL: &str = "note.example.com";

/// CRUD test of one object, which is recreated for each patch type.
struct CrudTest<'a> {
    objects: Objects<'a>,
    initial: Value,
    selector: &'a str,
    /// The watches that act as informers: one across all namespaces, and one on the object's namespace. Each is paired
    /// with the latest revision that it has received.
    informers: Vec<(StreamingResponse, u128)>,
    current: Value,
}

impl<'a> CrudTest<'a> {
    fn begin(context: &'a CaseContext, objects: &Objects<'a>, spec: Value) -> Result<CrudTest<'a>> {
        let objects = objects.dynamic();
        let selector = &context.namespace;
        crate::discovery::expect_in_discovery(&objects, &[""])?;
        let mut informers = vec![(
            objects
                .all_namespaces()
                .streaming_list(&label_query(selector))?,
            0,
        )];
        if objects.namespace.is_some() {
            informers.push((objects.streaming_list(&label_query(selector))?, 0));
        }
        let first =
            json!({"metadata": {"name": selector, "labels": {selector: "its"}}, "spec": spec});
        let mut test = CrudTest {
            objects,
            initial: first,
            selector,
            informers,
            current: Value::Null,
        };
        test.create()?;
        Ok(test)
    }

    /// Waits until every informer receives the current object in an event of type `expected`. Only `MODIFIED` events
    /// may precede that event.
    fn expect_event(&mut self, expected: &str) -> Result<()> {
        let uid = &self.current["metadata"]["uid"];
        let written = revision(&self.current)?;
        for (informer, latest) in &mut self.informers {
            loop {
                let (type_, object) = next_event(informer)?;
                let received = revision(&object)?;
                let is_newer = object["metadata"]["uid"] == *uid && received > *latest;
                ensure!(
                    is_newer && (type_ == expected || type_ == "MODIFIED"),
                    "expected {expected} after revision {latest}, got {type_} {object}"
                );
                *latest = received;
                if type_ == expected && received >= written {
                    break;
                }
            }
        }
        Ok(())
    }

    fn create(&mut self) -> Result<()> {
        self.current =
            self.objects
                .send("POST", "?fieldValidation=Strict", self.initial.clone())?;
        expect_fields(&self.current, &self.initial)?;
        self.expect_event("ADDED")
    }

    fn expect_change(&mut self, after: Value, subresource: &str, change: &Value) -> Result<()> {
        ensure!(
            revision(&after)? > revision(&self.current)?,
            "resourceVersion did not advance: {after}"
        );
        expect_fields(&after, change)?;
        self.current = after;
        self.expect_event("MODIFIED")?;
        expect_fields(
            &self
                .objects
                .get(&format!("{}{subresource}", self.selector))?,
            change,
        )
    }

    fn update(&mut self, subresource: &str, change: &Value) -> Result<()> {
        let after = self
            .objects
            .set(&format!("{}{subresource}", self.selector), change)?;
        self.expect_change(after, subresource, change)
    }

    /// Deletes and recreates the object under test, and then patches it with the patch type `media_type`. `change` is
    /// the patch as a partial object, and `steps` is the same change in JSON Patch format.
    fn patch(
        &mut self,
        subresource: &str,
        media_type: &str,
        change: &Value,
        steps: &Value,
    ) -> Result<()> {
        self.delete(self.selector)?;
        self.create()?;
        let metadata = &self.current["metadata"];
        let mut identity = json!({"apiVersion": RESOURCE, "kind": self.objects.kind, "metadata": {"name": name(&self.current), "uid": metadata["uid"]}});
        if let Some(namespace) = self.objects.namespace {
            identity["metadata"]["namespace"] = namespace.into();
        }

        let patch = if media_type == JSON_PATCH {
            steps.clone()
        } else {
            with(identity, change.clone())
        };
        let manager = if media_type == APPLY {
            "&fieldManager=trial&force=true"
        } else {
            ""
        };

        let path = format!(
            "{}{subresource}?fieldValidation=Strict{manager}",
            self.selector
        );
        let after = self.objects.patch(&path, media_type, &patch)?;
        self.expect_change(after, subresource, change)
            .context(path)
            .context(media_type.to_owned())
    }

    fn delete(&mut self, name_or_query: &str) -> Result<()> {
        self.objects.delete(name_or_query)?;
        self.objects.wait_for_deletion(self.selector)?;
        self.expect_event("DELETED")
    }

    fn end(mut self) -> Result<()> {
        self.objects.expect_count(self.selector, 1)?;
        self.objects
            .all_namespaces()
            .expect_count(self.selector, 1)?;
        self.delete(&label_query(self.selector))
    }
}

fn run_crud(context: &CaseContext, objects: &Objects, spec: Value, change: &Value) -> Result<()> {
    let mut test = CrudTest::begin(context, objects, spec)?;
    test.update("", change)?;
    test.patch("", STRATEGIC, change, &Value::Null)?;
    test.end()
}

fn classes(context: &CaseContext) -> Result<()> {
    let spec = |expression: &str| json!({"selectors": [{"cel": {"expression": expression}}]});
    run_crud(
        context,
        &context.cluster_scoped(RESOURCE, "DeviceClass"),
        spec("false"),
        &json!({"spec": spec("1 == 0")}),
    )
}

/// Tests a ResourceSlice for a nonexistent node, initially without devices.
fn slices(context: &CaseContext) -> Result<()> {
    let spec = json!({"driver": "absent.example.com", "nodeName": "absent", "pool": {"name": "all", "generation": 1, "resourceSliceCount": 1}});
    run_crud(
        context,
        &context.cluster_scoped(RESOURCE, "ResourceSlice"),
        spec,
        &json!({"spec": {"devices": [{"name": "first"}]}}),
    )
}

fn claim_spec() -> Value {
    json!({"devices": {"requests": [{"name": "one", "exactly": {"deviceClassName": "absent.example.com"}}]}})
}

/// Returns a patch that changes a label. The tests change a label because the spec of a claim is immutable.
fn label() -> Value {
    json!({"metadata": {"labels": {LABEL: "changed"}}})
}

fn templates(context: &CaseContext) -> Result<()> {
    let spec = json!({"metadata": {}, "spec": claim_spec()});
    run_crud(
        context,
        &context.namespaced(RESOURCE, "ResourceClaimTemplate"),
        spec,
        &label(),
    )
}

fn claims(context: &CaseContext) -> Result<()> {
    let mut test = CrudTest::begin(
        context,
        &context.namespaced(RESOURCE, "ResourceClaim"),
        claim_spec(),
    )?;
    // This status patch marks the ResourceClaim as allocated. An empty `allocation` object is valid.
    let allocated = json!({"status": {"allocation": {}}});
    test.update("", &label())?;
    test.update("/status", &allocated)?;
    let changes = [
        (
            "",
            label(),
            json!([{"op": "add", "path": format!("/metadata/labels/{LABEL}"), "value": "changed"}]),
        ),
        (
            "/status",
            allocated,
            json!([{"op": "add", "path": "/status/allocation", "value": {}}]),
        ),
    ];
    for (subresource, change, steps) in &changes {
        for media_type in [STRATEGIC, APPLY, MERGE, JSON_PATCH] {
            test.patch(subresource, media_type, change, steps)?;
        }
    }
    test.end()
}
