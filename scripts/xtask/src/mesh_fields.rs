//! Checks that every field of Istio's networking, security and telemetry kinds has exactly one state: implemented,
//! rejected or warned about.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};

const SCHEMA_FILES: [&str; 2] = [
    "lib/model/src/schema/istio.txt",
    "lib/model/src/schema/istio_policy.txt",
];
const STATES_FILE: &str = "lib/rules/src/mesh_fields.txt";
const GROUPS: [&str; 3] = ["networking.", "security.", "telemetry."];

/// The fields of each type, with the name of each field's type.
type Schema<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a str>>;

pub fn check_states(root: &Path, findings: &mut Vec<String>) -> Result<()> {
    let read =
        |file: &str| std::fs::read_to_string(root.join(file)).with_context(|| file.to_owned());
    let text = SCHEMA_FILES
        .map(read)
        .into_iter()
        .collect::<Result<String>>()?;
    let text = text.replace("io.istio.", "");
    let schema = parse_schema(&text);
    let states = read(STATES_FILE)?;

    // Whether each listed field is implemented. The fields inside one that is not have no state of their own.
    let mut listed = BTreeMap::new();
    let mut is_implemented = true;
    for line in states.lines() {
        let Some((name, fields)) = line.strip_prefix(' ').and_then(|line| line.split_once(' '))
        else {
            is_implemented = line == "implemented";
            continue;
        };
        for field in fields
            .split(' ')
            .filter(|field| is_istio_type(name) && !field.contains('='))
        {
            if listed.insert((name, field), is_implemented).is_some() {
                findings.push(format!("{STATES_FILE}: {name}.{field} has two states"));
            }
        }
    }

    let kinds = schema.iter().filter(|(name, _)| is_istio_type(name));
    let mut pending: Vec<&str> = kinds
        .filter_map(|(_, fields)| fields.get("spec").copied())
        .collect();
    let mut visited = BTreeSet::new();
    while let Some(name) = pending.pop() {
        let Some(fields) = schema.get(name).filter(|_| visited.insert(name)) else {
            continue;
        };
        for (field, field_type) in fields {
            match listed.remove(&(name, field)) {
                Some(true) => pending.push(field_type),
                Some(false) => {}
                None => findings.push(format!("{name}.{field} has no state in {STATES_FILE}")),
            }
        }
    }
    for (name, field) in listed.keys() {
        findings.push(format!(
            "{STATES_FILE}: {name}.{field} is not a field that can be set"
        ));
    }
    Ok(())
}

fn is_istio_type(name: &str) -> bool {
    GROUPS.iter().any(|group| name.starts_with(group))
}

fn parse_schema(text: &str) -> Schema<'_> {
    let mut schema = Schema::new();
    let mut current = "";
    for line in text.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["", _number, field, shape, ..] => {
                let field_type = shape.trim_start_matches(['[', ']', '{', '}']);
                schema.entry(current).or_default().insert(field, field_type);
            }
            [name, ..] => current = name,
            [] => {}
        }
    }
    schema
}
