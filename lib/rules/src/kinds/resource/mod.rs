//! Kinds of the group `resource.k8s.io` (Dynamic Resource Allocation). The limits on lists and strings are the same as
//! in Kubernetes.

mod allocation;
mod device;
pub(super) mod deviceclass;
mod field_cursor;
pub(crate) mod pod;
mod request;
pub(super) mod resourceclaim;
pub(super) mod resourceclaimtemplate;
pub(super) mod resourceslice;

use trireme_model::validate::name;

const MAX_IDENTIFIER_BYTES: usize = 32;

fn length_error(text: &str, max_bytes: usize) -> Option<String> {
    (text.len() > max_bytes).then(|| format!("must be no more than {max_bytes} bytes"))
}

fn driver_name(text: &str) -> Vec<String> {
    let mut problems = name::subdomain(&text.to_ascii_lowercase());
    problems.extend(length_error(text, name::LABEL_MAX_BYTES));
    problems
}

fn pool_name(text: &str) -> Vec<String> {
    let parts = text.split('/').flat_map(name::subdomain).take(1);
    parts
        .chain(length_error(text, name::SUBDOMAIN_MAX_BYTES))
        .collect()
}

/// Validates an attribute or capacity name: a C identifier with an optional `domain/` prefix.
fn attribute_name(text: &str) -> Vec<String> {
    let (mut problems, identifier) = match text.split_once('/') {
        Some((domain, identifier)) => (driver_name(domain), identifier),
        None => (Vec::new(), text),
    };
    let has_valid_start = identifier.starts_with(|character: char| !character.is_ascii_digit());
    if !has_valid_start
        || !identifier
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || character == '_')
    {
        problems.push(
            "must be a C identifier: letters, digits and '_', not starting with a digit".to_owned(),
        );
    }
    problems.extend(length_error(identifier, MAX_IDENTIFIER_BYTES));
    problems
}
