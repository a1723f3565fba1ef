//! The kinds of devices by claim, through every verb and every sort of patch, while informers look on.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{
    APPLY, MERGE, Objects, STEPS, STRATEGIC, holds, labelled, name, next, revision, with,
};
use crate::wire::Answer;
use crate::{Case, Scene};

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

/// One object, which is made anew for each sort of patch.
struct Trial<'a> {
    objects: Objects<'a>,
    first: Value,
    selector: &'a str,
    /// Of all namespaces and of its own, each with the latest revision that it has told.
    informers: Vec<(Answer, u128)>,
    now: Value,
}

impl<'a> Trial<'a> {
    fn begin(scene: &'a Scene, objects: &Objects<'a>, spec: Value) -> Result<Trial<'a>> {
        let (objects, selector) = (objects.dynamic(), &scene.namespace);
        crate::discovery::is_announced(&objects, &[""])?;
        let mut informers = vec![(objects.everywhere().inform(&labelled(selector))?, 0)];
        if objects.namespace.is_some() {
            informers.push((objects.inform(&labelled(selector))?, 0));
        }
        let first =
            json!({"metadata": {"name": selector, "labels": {selector: "its"}}, "spec": spec});
        let mut trial = Trial {
            objects,
            first,
            selector,
            informers,
            now: Value::Null,
        };
        trial.make()?;
        Ok(trial)
    }

    /// Every informer comes to the object as it is now by an event of this type, and by no others than changes of it.
    fn is_told(&mut self, wanted: &str) -> Result<()> {
        let (uid, written) = (&self.now["metadata"]["uid"], revision(&self.now)?);
        for (informer, latest) in &mut self.informers {
            loop {
                let (type_, object) = next(informer)?;
                let told = revision(&object)?;
                let fits = object["metadata"]["uid"] == *uid && told > *latest;
                ensure!(
                    fits && (type_ == wanted || type_ == "MODIFIED"),
                    "after {latest}, for {wanted}: {type_} {object}"
                );
                *latest = told;
                if type_ == wanted && told >= written {
                    break;
                }
            }
        }
        Ok(())
    }

    fn make(&mut self) -> Result<()> {
        self.now = self
            .objects
            .send("POST", "?fieldValidation=Strict", self.first.clone())?;
        holds(&self.now, &self.first)?;
        self.is_told("ADDED")
    }

    fn has_become(&mut self, after: Value, subresource: &str, change: &Value) -> Result<()> {
        ensure!(
            revision(&after)? > revision(&self.now)?,
            "nothing was written: {after}"
        );
        holds(&after, change)?;
        self.now = after;
        self.is_told("MODIFIED")?;
        holds(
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
        self.has_become(after, subresource, change)
    }

    /// Makes the change to a new object. `steps` are the same change as a JSON patch.
    fn patch(
        &mut self,
        subresource: &str,
        media_type: &str,
        change: &Value,
        steps: &Value,
    ) -> Result<()> {
        self.delete(self.selector)?;
        self.make()?;
        let metadata = &self.now["metadata"];
        let mut whose = json!({"apiVersion": RESOURCE, "kind": self.objects.kind, "metadata": {"name": name(&self.now), "uid": metadata["uid"]}});
        if let Some(namespace) = self.objects.namespace {
            whose["metadata"]["namespace"] = namespace.into();
        }
        let patch = if media_type == STEPS {
            steps.clone()
        } else {
            with(whose, change.clone())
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
        self.has_become(after, subresource, change)
            .context(path)
            .context(media_type.to_owned())
    }

    fn delete(&mut self, what: &str) -> Result<()> {
        self.objects.delete(what)?;
        self.objects.loses(self.selector)?;
        self.is_told("DELETED")
    }

    fn end(mut self) -> Result<()> {
        self.objects.has(self.selector, 1)?;
        self.objects.everywhere().has(self.selector, 1)?;
        self.delete(&labelled(self.selector))
    }
}

fn plain(scene: &Scene, objects: &Objects, spec: Value, change: &Value) -> Result<()> {
    let mut trial = Trial::begin(scene, objects, spec)?;
    trial.update("", change)?;
    trial.patch("", STRATEGIC, change, &Value::Null)?;
    trial.end()
}

fn classes(scene: &Scene) -> Result<()> {
    let spec = |expression: &str| json!({"selectors": [{"cel": {"expression": expression}}]});
    plain(
        scene,
        &scene.global(RESOURCE, "DeviceClass"),
        spec("false"),
        &json!({"spec": spec("1 == 0")}),
    )
}

/// Of a node that is not there, at first without devices.
fn slices(scene: &Scene) -> Result<()> {
    let spec = json!({"driver": "absent.example.com", "nodeName": "absent", "pool": {"name": "all", "generation": 1, "resourceSliceCount": 1}});
    plain(
        scene,
        &scene.global(RESOURCE, "ResourceSlice"),
        spec,
        &json!({"spec": {"devices": [{"name": "first"}]}}),
    )
}

fn claim_spec() -> Value {
    json!({"devices": {"requests": [{"name": "one", "exactly": {"deviceClassName": "absent.example.com"}}]}})
}

/// The spec of a claim is for ever.
fn label() -> Value {
    json!({"metadata": {"labels": {LABEL: "changed"}}})
}

fn templates(scene: &Scene) -> Result<()> {
    let spec = json!({"metadata": {}, "spec": claim_spec()});
    plain(
        scene,
        &scene.local(RESOURCE, "ResourceClaimTemplate"),
        spec,
        &label(),
    )
}

fn claims(scene: &Scene) -> Result<()> {
    let mut trial = Trial::begin(scene, &scene.local(RESOURCE, "ResourceClaim"), claim_spec())?;
    // To have been given nothing is an allocation, too.
    let allocated = json!({"status": {"allocation": {}}});
    trial.update("", &label())?;
    trial.update("/status", &allocated)?;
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
        for media_type in [STRATEGIC, APPLY, MERGE, STEPS] {
            trial.patch(subresource, media_type, change, steps)?;
        }
    }
    trial.end()
}
