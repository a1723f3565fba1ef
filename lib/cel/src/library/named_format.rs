//! Formats by their names: `format.dns1123Label().validate(name)`.

use trireme_formats::{name, schema, uri};

use super::unfit;
use crate::expression::Call;
use crate::meter::Meter;
use crate::value::{Answer, Value};

#[derive(Debug)]
pub struct NamedFormat {
    pub name: &'static str,
    /// Why a text does not have the format.
    faults: fn(&str) -> Vec<String>,
    /// Length of the pattern that checking is charged as.
    pub pattern: u64,
}

/// The beginning of a name, to which more is added.
fn beginning(text: &str, rule: fn(&str) -> Vec<String>) -> Vec<String> {
    match text.strip_suffix('-') {
        Some(text) => rule(&format!("{text}a")),
        None => rule(text),
    }
}

fn unless(fits: bool, why: &str) -> Vec<String> {
    if fits {
        Vec::new()
    } else {
        vec![why.to_owned()]
    }
}

/// Sorted by name.
static FORMATS: [NamedFormat; 13] = [
    NamedFormat {
        name: "byte",
        faults: |text| unless(schema::fits("byte", text), "invalid base64"),
        pattern: 84,
    },
    NamedFormat {
        name: "date",
        faults: |text| unless(schema::fits("date", text), "invalid date"),
        pattern: 71,
    },
    NamedFormat {
        name: "datetime",
        faults: |text| unless(schema::fits("datetime", text), "invalid datetime"),
        pattern: 71,
    },
    NamedFormat {
        name: "dns1035Label",
        faults: name::label_1035,
        pattern: 30,
    },
    NamedFormat {
        name: "dns1035LabelPrefix",
        faults: |text| beginning(text, name::label_1035),
        pattern: 30,
    },
    NamedFormat {
        name: "dns1123Label",
        faults: name::label,
        pattern: 30,
    },
    NamedFormat {
        name: "dns1123LabelPrefix",
        faults: |text| beginning(text, name::label),
        pattern: 30,
    },
    NamedFormat {
        name: "dns1123Subdomain",
        faults: name::subdomain,
        pattern: 60,
    },
    NamedFormat {
        name: "dns1123SubdomainPrefix",
        faults: |text| beginning(text, name::subdomain),
        pattern: 60,
    },
    NamedFormat {
        name: "labelValue",
        faults: name::label_value,
        pattern: 40,
    },
    NamedFormat {
        name: "qualifiedName",
        faults: name::qualified,
        pattern: 60,
    },
    NamedFormat {
        name: "uri",
        faults: |text| Vec::from_iter(uri::request(text).err().map(|error| error.to_string())),
        pattern: 1103,
    },
    NamedFormat {
        name: "uuid",
        faults: |text| unless(schema::fits("uuid", text), "does not match the UUID format"),
        pattern: 70,
    },
];

fn named(name: &str) -> Option<&'static NamedFormat> {
    FORMATS.iter().find(|format| format.name == name)
}

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> Answer<'a> {
    match values.as_slice() {
        [Value::Format(format), Value::Text(text)] => {
            let faults = (format.faults)(text);
            Ok(if faults.is_empty() {
                Value::Optional(None)
            } else {
                Value::some(Value::list(faults.into_iter().map(Value::text).collect()))
            })
        }
        [Value::Text(name)] => Ok(named(name).map_or(Value::Optional(None), |format| {
            Value::some(Value::Format(format))
        })),
        [] => match call.name.strip_prefix("format.").and_then(named) {
            Some(format) => Ok(Value::Format(format)),
            None => unfit(call, &values),
        },
        _ => unfit(call, &values),
    }
}
