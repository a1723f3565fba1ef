//! Addresses on the web.

use std::collections::BTreeMap;
use std::rc::Rc;

use trireme_formats::uri;

use super::unfit;
use crate::collection::Map;
use crate::expression::Call;
use crate::meter::{Fault, Meter};
use crate::value::{Answer, Key, Text, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> Answer<'a> {
    let url = match values.as_slice() {
        [Value::Text(text)] if call.name == "isURL" => {
            return Ok(Value::Bool(uri::request(text).is_ok()));
        }
        [Value::Text(text)] if call.name == "url" => {
            let read = uri::request(text).map_err(|why| {
                Fault::Error(format!(
                    "URL parse error during conversion from string: {why}"
                ))
            });
            return Ok(Value::Url(Rc::new(read?)));
        }
        [Value::Url(url)] => url,
        _ => return unfit(call, &values),
    };
    Ok(match call.name.as_str() {
        "getScheme" => Value::text(url.scheme.as_str()),
        "getHost" => Value::text(url.host.as_str()),
        "getHostname" => Value::text(url.name()),
        "getPort" => Value::text(url.port()),
        "getEscapedPath" => Value::text(escaped(&url.path)),
        "getQuery" => {
            let entry = |(name, values): (String, Vec<String>)| {
                let name: Rc<str> = name.into();
                let values = values.into_iter().map(Value::text).collect();
                let key = Key::Text(Text::Made(name.clone()));
                (key, (Value::Text(Text::Made(name)), Value::list(values)))
            };
            let entries: BTreeMap<_, _> = url.queries().into_iter().map(entry).collect();
            Value::Map(Map::Made(Rc::new(entries)))
        }
        _ => return unfit(call, &values),
    })
}

/// A path with escapes for what it may not hold as it is. Those that it has stay.
fn escaped(path: &str) -> String {
    let one =
        |byte: u8| match byte.is_ascii_alphanumeric() || b"-_.~!$&'()*+,;=:@[]%/".contains(&byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
    path.bytes().map(one).collect()
}
