//! Kinds of the group resource.k8s.io. The limits of their lists and texts are Kubernetes'.

mod allocation;
mod device;
pub(super) mod deviceclass;
mod place;
pub(crate) mod pod;
mod request;
pub(super) mod resourceclaim;
pub(super) mod resourceclaimtemplate;
pub(super) mod resourceslice;

use crate::devices::GROUP;
use crate::validate::name;

const PACKAGE: &str = "io.k8s.api.resource.v1";

const IDENTIFIER_MAX_BYTES: usize = 32;

fn longer(text: &str, most: usize) -> Option<String> {
    (text.len() > most).then(|| format!("must be no more than {most} bytes"))
}

fn driver_name(text: &str) -> Vec<String> {
    let mut faults = name::subdomain(&text.to_ascii_lowercase());
    faults.extend(longer(text, name::LABEL_MAX_BYTES));
    faults
}

fn pool_name(text: &str) -> Vec<String> {
    let parts = text.split('/').flat_map(name::subdomain).take(1);
    parts
        .chain(longer(text, name::SUBDOMAIN_MAX_BYTES))
        .collect()
}

/// Of an attribute or a capacity: an identifier, perhaps behind a domain and a slash.
fn trait_name(text: &str) -> Vec<String> {
    let (mut faults, identifier) = match text.split_once('/') {
        Some((domain, identifier)) => (driver_name(domain), identifier),
        None => (Vec::new(), text),
    };
    let begins = identifier.starts_with(|it: char| !it.is_ascii_digit());
    if !begins
        || !identifier
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || it == '_')
    {
        faults
            .push("must be a C identifier: letters, digits and '_', and no digit first".to_owned());
    }
    faults.extend(longer(identifier, IDENTIFIER_MAX_BYTES));
    faults
}
