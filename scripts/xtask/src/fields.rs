//! Checks that no API field is silently ignored. Every field of a served kind must either be read by some code, or be
//! listed in `unread.txt` with the reason why it is not read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};

/// Schema of all served kinds: each type, followed by its indented fields with their numbers.
const SCHEMA_FILE: &str = "lib/model/src/schema/types.txt";
/// The file that lists the API fields that no code has to read. Each entry starts with a line that gives the reason.
/// Indented lines follow, each with a type and its exempt fields. `*` means every field of a type.
const EXEMPTIONS_FILE: &str = "scripts/xtask/unread.txt";
/// The directories of the code that acts on API objects. `lib/model` and `lib/rules` are excluded because they mention
/// every field.
const SOURCE_DIRECTORIES: &[&str] = &[
    "server",
    "node",
    "lib/client",
    "lib/network-feed",
    "cli",
    "proxy",
];

type Fields = BTreeMap<String, BTreeSet<String>>;

pub fn check_unread_fields(root: &Path, findings: &mut Vec<String>) -> Result<()> {
    let words = source_words(root)?;
    let is_read = |field: &str| words.contains(field) || words.contains(&snake_case(field));
    let types = parse_fields(&root.join(SCHEMA_FILE), |line| {
        line.split(' ').nth(1).into_iter().collect()
    })?;
    let exempt = parse_fields(&root.join(EXEMPTIONS_FILE), |line| {
        line.split(' ').collect()
    })?;
    for (name, fields) in &types {
        let exemptions = exempt.get(name);
        // Skip `...` entries. In the schema file, they are not field names but stand for the inlined fields of another
        // type.
        for field in fields.iter().filter(|field| *field != "...") {
            let is_exempt = exemptions.is_some_and(|it| it.contains(field) || it.contains("*"));
            if !is_read(field) && !is_exempt {
                findings.push(format!(
                    "{name}.{field} is accepted, but no code reads it: implement it, reject it, or give the reason in {EXEMPTIONS_FILE}"
                ));
            }
        }
    }

    for (name, fields) in &exempt {
        let known = types.get(name);
        for field in fields {
            let is_needed =
                known.is_some_and(|known| field == "*" || known.contains(field) && !is_read(field));
            if !is_needed {
                findings.push(format!(
                    "{EXEMPTIONS_FILE}: the exemption for {name}.{field} is not needed"
                ));
            }
        }
    }
    Ok(())
}

/// Parses the schema or the exemption list into types and their fields.
fn parse_fields(path: &Path, fields: impl Fn(&str) -> Vec<&str>) -> Result<Fields> {
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let is_exemption_list = path.ends_with(EXEMPTIONS_FILE);
    let mut found = Fields::new();
    let mut type_name = String::new();
    for line in text.lines() {
        let Some(line) = line.strip_prefix(' ') else {
            type_name = line.split(' ').next().unwrap_or_default().to_owned();
            continue;
        };
        let mut names = fields(line.trim());
        if is_exemption_list {
            type_name = names.remove(0).to_owned();
        }
        let names = names.into_iter().map(str::to_owned);
        found.entry(short(&type_name)).or_default().extend(names);
    }
    Ok(found)
}

fn short(name: &str) -> String {
    ["io.k8s.api.", "io.k8s.apimachinery.pkg.apis."]
        .into_iter()
        .find_map(|prefix| name.strip_prefix(prefix))
        .unwrap_or(name)
        .to_owned()
}

/// Returns all identifiers and words in non-test code. A mention in a comment does not count as a read.
fn source_words(root: &Path) -> Result<BTreeSet<String>> {
    let mut words = BTreeSet::new();
    for directory in SOURCE_DIRECTORIES {
        for file in crate::sources(&root.join(directory))? {
            let is_test = file.components().any(|part| part.as_os_str() == "tests");
            if is_test || file.file_name().is_some_and(|name| name == "tests.rs") {
                continue;
            }
            let text = std::fs::read_to_string(&file)?;
            let code = text
                .split("#[cfg(test)]\nmod tests {")
                .next()
                .unwrap_or_default();
            let found = code
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"))
                .flat_map(|line| {
                    line.split(|character: char| !character.is_alphanumeric() && character != '_')
                });
            words.extend(found.map(str::to_owned));
        }
    }
    Ok(words)
}

/// Converts an API field name to the snake case name that Rust structs use for the field. For example, `hostIPC`
/// becomes `host_ipc`.
fn snake_case(field: &str) -> String {
    let mut name = String::new();
    let mut was_upper = true;
    for character in field.chars() {
        if character.is_uppercase() && !was_upper {
            name.push('_');
        }
        was_upper = character.is_uppercase();
        name.extend(character.to_lowercase());
    }
    name
}
