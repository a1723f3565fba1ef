//! Reads all objects of the source, before anything is written. Reports those that stay behind.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use serde_json::Value;
use trireme_import::Keys;
use trireme_model::meta;

use super::api::{Api, escape, items};
use super::{REJECTED, Results, SKIPPED, describe};

const PAGE_OBJECTS: u32 = 100;
const MAX_CONFIG_BYTES: u64 = 1 << 20;

fn select(object: Value, results: &mut Results) -> Option<Value> {
    let Some(reason) = trireme_import::skip_reason(&object) else {
        return Some(object);
    };
    results.add(SKIPPED, &describe(&object), reason);
    None
}

/// Removes the Endpoints of Services with a selector, and the objects of namespaces that stay behind.
fn without_derived(mut objects: Vec<Value>, results: &mut Results) -> Vec<Value> {
    let of_kind = |kind| {
        objects
            .iter()
            .filter(move |it| it["apiVersion"] == "v1" && it["kind"] == kind)
    };
    let key = |it: &Value| (meta::namespace(it).to_owned(), meta::name(it).to_owned());
    let selecting: BTreeSet<_> = of_kind("Service")
        .filter(|it| it["spec"]["selector"].is_object())
        .map(key)
        .collect();
    let namespaces: BTreeSet<_> = of_kind("Namespace")
        .map(meta::name)
        .chain([""])
        .map(String::from)
        .collect();
    objects.retain(|object| {
        let reason = match meta::kind(object) {
            "Endpoints" if selecting.contains(&key(object)) => "each cluster generates its own",
            _ if !namespaces.contains(meta::namespace(object)) => "its namespace is not imported",
            _ => return true,
        };
        results.add(SKIPPED, &describe(object), reason);
        false
    });
    objects
}

pub fn snapshot(
    file: &Path,
    encryption: Option<&Path>,
    results: &mut Results,
) -> Result<Vec<Value>> {
    let failed = |path: &Path| format!("failed to read {}", path.display());
    let read_keys = |path| {
        let mut bytes = Vec::new();
        File::open(path)?
            .take(MAX_CONFIG_BYTES)
            .read_to_end(&mut bytes)?;
        Keys::parse(&bytes)
    };
    let keys = encryption
        .map(|it| read_keys(it).with_context(|| failed(it)))
        .transpose()?
        .unwrap_or_default();
    let state = File::open(file)
        .map_err(Into::into)
        .and_then(trireme_import::read_snapshot)
        .with_context(|| failed(file))?;
    let mut objects = Vec::new();
    for (key, value) in state {
        match trireme_import::decode(&key, value, &keys) {
            Ok(object) => objects.extend(select(object, results)),
            Err(error) => results.add(
                REJECTED,
                key.trim_start_matches("/registry/"),
                &error.to_string(),
            ),
        }
    }
    Ok(without_derived(objects, results))
}

async fn list(
    api: &mut Api,
    path: &str,
    mut visit: impl FnMut(Value),
) -> Result<Result<(), String>> {
    let mut token = String::new();
    loop {
        let page = match api
            .get(&format!("{path}?limit={PAGE_OBJECTS}&continue={token}"))
            .await?
        {
            Ok(page) => page,
            Err((_, message)) => return Ok(Err(message)),
        };
        items(&page["items"])
            .filter(|it| it.is_object())
            .cloned()
            .for_each(&mut visit);
        token = escape(page["metadata"]["continue"].as_str().unwrap_or_default());
        if token.is_empty() {
            return Ok(Ok(()));
        }
    }
}

pub async fn cluster(api: &mut Api, results: &mut Results) -> Result<Vec<Value>> {
    let unreadable = |message| {
        anyhow!("failed to read the source, which needs an administrator's kubeconfig: {message}")
    };
    // Custom resources are read in their storage version, because the target cannot call conversion webhooks yet.
    let mut versions = Vec::new();
    let mut aggregated = BTreeSet::new();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    list(
        api,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        |crd| {
            let stored = items(&crd["spec"]["versions"])
                .filter(|it| it["storage"] == true && it["served"] == true);
            versions.extend(stored.map(|it| {
                (
                    format!("{}/{}", text(&crd["spec"]["group"]), text(&it["name"])),
                    Some(text(&crd["spec"]["names"]["kind"])),
                )
            }));
        },
    )
    .await?
    .map_err(unreadable)?;
    list(api, "/apis/apiregistration.k8s.io/v1/apiservices", |it| {
        aggregated.extend(
            it["spec"]["service"]
                .is_object()
                .then(|| text(&it["spec"]["group"])),
        )
    })
    .await?
    .map_err(unreadable)?;
    versions.push(("v1".into(), None));
    for group in items(&api.get("/apis").await?.map_err(|it| unreadable(it.1))?["groups"]) {
        match aggregated.contains(&text(&group["name"])) {
            true => results.add(
                SKIPPED,
                &text(&group["name"]),
                "an extension API server stores this group",
            ),
            false => versions
                .extend(items(&group["versions"]).map(|it| (text(&it["groupVersion"]), None))),
        }
    }

    let mut objects = Vec::new();
    let mut listed = BTreeSet::new();
    for (version, only) in versions {
        let group = version.rsplit_once('/').unwrap_or_default().0;
        for (kind, resource) in api.discover(&version).await?.map_err(unreadable)? {
            let is_event = kind == "Event" && matches!(group, "" | "events.k8s.io");
            if is_event
                || only.as_ref().is_some_and(|it| *it != kind)
                || !listed.insert((group.to_owned(), kind.clone()))
            {
                continue;
            }
            let visit = |mut object: Value| {
                (object["apiVersion"], object["kind"]) =
                    (version.clone().into(), kind.clone().into());
                objects.extend(select(object, results));
            };
            match list(api, &resource.path(""), visit).await? {
                Err(message) if group.is_empty() => bail!(unreadable(message)),
                Err(message) => results.add(
                    REJECTED,
                    &format!("{kind}.{group}"),
                    &format!("failed to list: {message}"),
                ),
                Ok(()) => {}
            }
        }
    }
    Ok(without_derived(objects, results))
}
