//! Conformance cases for paginated lists, and for field selectors on custom resources.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::objects::{
    Objects, expect_error, expect_event, expect_fields, items, name, revision, text, wait_until,
    with,
};
use crate::webhooks::Webhook;
use crate::wire::escaped;
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "Servers with support for API chunking should return chunks of results for list calls",
        pages,
    ),
    (
        "CustomResourceFieldSelectors CustomResourceFieldSelectors MUST list and watch custom resources matching the field selector",
        by_fields,
    ),
];

pub const LONG_CASES: &[Case] = &[(
    "Servers with support for API chunking should support continue listing from the last key if the original version has been compacted away, though the list is inconsistent",
    pages_after_compaction,
)];

const COUNT: usize = 400;

fn numbered(number: usize) -> String {
    format!("number-{number:04}")
}

fn templates<'a>(context: &'a CaseContext) -> Result<Objects<'a>> {
    let templates = context.core("PodTemplate");
    let template = json!({"spec": {"containers": [{"name": "main", "image": context.image}]}});
    // Create in reverse, to check that lists are ordered by name and not by creation.
    for number in (0..COUNT).rev() {
        templates.create(json!({"metadata": {"name": numbered(number)}, "template": template}))?;
    }
    Ok(templates)
}

fn page(templates: &Objects, limit: usize, token: &str) -> Result<Value> {
    templates.get(&format!("?continue={}&limit={limit}", escaped(token)))
}

/// Continues a paginated list from the continue token `token`, after `count` objects have already been read. Checks the
/// remaining pages, and returns the revision that they all share.
fn read_remaining_pages(
    templates: &Objects,
    limit: usize,
    token: &str,
    mut count: usize,
) -> Result<u128> {
    let mut token = token.to_owned();
    let mut revisions = BTreeSet::new();
    while count < COUNT {
        let page = page(templates, limit, &token)?;
        let end = COUNT.min(count + limit);
        let names: Vec<&str> = items(&page["items"]).iter().map(name).collect();
        ensure!(
            names == (count..end).map(numbered).collect::<Vec<_>>(),
            "unexpected page after {count} objects: {names:?}"
        );
        let metadata = &page["metadata"];
        expect_fields(
            metadata,
            &json!({"remainingItemCount": (end < COUNT).then_some(COUNT - end)}),
        )?;
        (token, count) = (text(&metadata["continue"]).to_owned(), end);
        ensure!(
            token.is_empty() == (count == COUNT),
            "unexpected continue token after {count} objects: {metadata}"
        );
        revisions.insert(revision(&page)?);
    }

    ensure!(
        revisions.len() == 1,
        "pages have different revisions: {revisions:?}"
    );
    revisions.pop_first().context("no page was read")
}

fn pages(context: &CaseContext) -> Result<()> {
    let templates = templates(context)?;
    for limit in [17, 17, 17, COUNT + 1] {
        read_remaining_pages(&templates, limit, "", 0)?;
    }
    Ok(())
}

fn pages_after_compaction(context: &CaseContext) -> Result<()> {
    let templates = templates(context)?;
    let limit = COUNT / 10;
    let first = page(&templates, limit, "")?;
    expect_fields(
        &first["metadata"],
        &json!({"remainingItemCount": COUNT - limit}),
    )?;
    let status = wait_until("the list's revision is compacted", &|| {
        let second = page(&templates, limit, text(&first["metadata"]["continue"]));
        expect_error(second.map(|_| "the second page".into()), 410, "Expired")
    })?;
    let later = read_remaining_pages(
        &templates,
        limit,
        text(&status["metadata"]["continue"]),
        limit,
    )?;
    ensure!(
        later > revision(&first)?,
        "the remaining pages use the compacted revision {later}"
    );
    Ok(())
}

/// Builds the response of the test's CRD conversion webhook. It converts objects between v1 and v2. The storage version
/// v1 has one `hostPort` field, and v2 has separate `host` and `port` fields.
fn conversion_response(review: &Value) -> Value {
    let version = &review["desiredAPIVersion"];
    let convert = |object: &Value| {
        let mut new =
            json!({"apiVersion": version, "kind": object["kind"], "metadata": object["metadata"]});
        match text(&object["hostPort"]).split_once(':') {
            Some((host, port)) => (new["host"], new["port"]) = (host.into(), port.into()),
            None => {
                new["hostPort"] =
                    format!("{}:{}", text(&object["host"]), text(&object["port"])).into()
            }
        }
        new
    };
    let objects: Vec<Value> = items(&review["objects"]).iter().map(convert).collect();
    json!({"result": {"status": "Success"}, "convertedObjects": objects})
}

fn by_fields(context: &CaseContext) -> Result<()> {
    let webhook = Webhook::start(context, conversion_response)?;
    let version = |name: &str, fields: &[&str]| {
        let strings = fields
            .iter()
            .map(|field| ((*field).to_owned(), json!({"type": "string"})));
        let selectable: Vec<Value> = fields
            .iter()
            .map(|field| json!({"jsonPath": format!(".{field}")}))
            .collect();
        json!({"name": name, "served": true, "storage": name == "v1", "selectableFields": selectable,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": Value::Object(strings.collect())}}})
    };

    let conversion =
        json!({"clientConfig": webhook.client, "conversionReviewVersions": ["v1", "v1beta1"]});
    let group = crate::discovery::create_crd(
        context,
        "Target",
        json!({
        "versions": [version("v1", &["hostPort"]), version("v2", &["host", "port"])],
        "conversion": {"strategy": "Webhook", "webhook": conversion}}),
    )?;
    let [v1, v2] = ["v1", "v2"].map(|version| {
        context
            .namespaced(&format!("{group}/{version}"), "Target")
            .dynamic()
    });
    let object_named = |name: &str| json!({"metadata": {"name": name}});
    wait_until("the conversion webhook works", &|| {
        v2.send("POST", "?dryRun=All", object_named("trial"))
    })?;

    let by = |selector: &str| format!("?fieldSelector={}", escaped(selector));
    let views: [(&Objects, String, &[&str]); 4] = [
        (&v2, by("host=near"), &["a", "b"]),
        (&v2, by("host=near,port=80"), &["a"]),
        (&v1, by("hostPort=near:80"), &["a"]),
        (&v1, by("hostPort=near:8080"), &["b"]),
    ];
    let mut watches = Vec::new();
    for (objects, query, names) in &views {
        watches.extend([
            (objects.watch(query)?, *names),
            (objects.streaming_list(query)?, *names),
        ]);
    }

    v2.create(with(
        object_named("a"),
        json!({"host": "near", "port": "80"}),
    ))?;
    v2.create(with(
        object_named("b"),
        json!({"host": "near", "port": "8080"}),
    ))?;
    v2.create(with(object_named("c"), json!({"host": "far"})))?;
    for (objects, query, names) in &views {
        let expected: Vec<Value> = names.iter().map(|name| object_named(name)).collect();
        expect_fields(&objects.get(query)?["items"], &json!(expected)).context(query.clone())?;
    }

    // Delete one object, and change another so that it no longer matches the field selector. The watches must report a
    // `DELETED` event for each of the two.
    v2.send(
        "DELETE",
        &views[1].1,
        json!({"apiVersion": "v1", "kind": "DeleteOptions", "gracePeriodSeconds": 0}),
    )?;
    v2.set("b", &json!({"host": "far"}))?;
    for (objects, query, _) in &views {
        expect_fields(&objects.get(query)?["items"], &json!([])).context(query.clone())?;
    }

    v2.expect_count("", 2)?;
    for (mut watch, names) in watches {
        for type_ in ["ADDED", "DELETED"] {
            for name in names {
                expect_event(&mut watch, type_, &object_named(name))?;
            }
        }
    }
    Ok(())
}
