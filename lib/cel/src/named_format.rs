//! The named string formats of the Kubernetes CEL format library.

use trireme_formats::{name, schema, uri};

/// A string format, such as a DNS label or a UUID.
#[derive(Debug)]
pub struct NamedFormat {
    pub name: &'static str,
    /// Returns the validation errors of a string, or an empty list if the string matches the format.
    pub(crate) validate: fn(&str) -> Vec<String>,
    /// Length of a regular expression that is equivalent to this format. The cost of validation is computed from this
    /// length.
    pub regex_len: u64,
}

/// Validates a name prefix, such as `generateName`, which may end with a dash.
fn validate_prefix(text: &str, rule: fn(&str) -> Vec<String>) -> Vec<String> {
    match text.strip_suffix('-') {
        Some(text) => rule(&format!("{text}a")),
        None => rule(text),
    }
}

fn error_unless(is_valid: bool, message: &str) -> Vec<String> {
    if is_valid {
        Vec::new()
    } else {
        vec![message.to_owned()]
    }
}

/// The named formats, sorted by name.
static FORMATS: [NamedFormat; 13] = [
    NamedFormat {
        name: "byte",
        validate: |text| error_unless(schema::matches_format("byte", text), "invalid base64"),
        regex_len: 84,
    },
    NamedFormat {
        name: "date",
        validate: |text| error_unless(schema::matches_format("date", text), "invalid date"),
        regex_len: 71,
    },
    NamedFormat {
        name: "datetime",
        validate: |text| error_unless(schema::matches_format("datetime", text), "invalid datetime"),
        regex_len: 71,
    },
    NamedFormat {
        name: "dns1035Label",
        validate: name::label_1035,
        regex_len: 30,
    },
    NamedFormat {
        name: "dns1035LabelPrefix",
        validate: |text| validate_prefix(text, name::label_1035),
        regex_len: 30,
    },
    NamedFormat {
        name: "dns1123Label",
        validate: name::label,
        regex_len: 30,
    },
    NamedFormat {
        name: "dns1123LabelPrefix",
        validate: |text| validate_prefix(text, name::label),
        regex_len: 30,
    },
    NamedFormat {
        name: "dns1123Subdomain",
        validate: name::subdomain,
        regex_len: 60,
    },
    NamedFormat {
        name: "dns1123SubdomainPrefix",
        validate: |text| validate_prefix(text, name::subdomain),
        regex_len: 60,
    },
    NamedFormat {
        name: "labelValue",
        validate: name::label_value,
        regex_len: 40,
    },
    NamedFormat {
        name: "qualifiedName",
        validate: name::qualified,
        regex_len: 60,
    },
    NamedFormat {
        name: "uri",
        validate: |text| {
            Vec::from_iter(
                uri::parse_request_uri(text)
                    .err()
                    .map(|error| error.to_string()),
            )
        },
        regex_len: 1103,
    },
    NamedFormat {
        name: "uuid",
        validate: |text| {
            error_unless(
                schema::matches_format("uuid", text),
                "does not match the UUID format",
            )
        },
        regex_len: 70,
    },
];

/// Returns the format with this name, such as `dns1123Label`.
pub fn format_by_name(name: &str) -> Option<&'static NamedFormat> {
    FORMATS.iter().find(|format| format.name == name)
}
