//! The expressions of a Telemetry. Istio takes all of CEL; proxies here take what they can answer without an interpreter.

/// What a metric's label can be, beside a text and a header.
const ATTRIBUTES: [&str; 15] = [
    "request.host",
    "request.method",
    "request.path",
    "request.url_path",
    "request.scheme",
    "request.protocol",
    "request.useragent",
    "request.referer",
    "response.code",
    "destination.port",
    "destination.address",
    "source.address",
    "connection.requested_server_name",
    "xds.cluster_name",
    "xds.route_name",
];

/// One comparison in the filter of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Test {
    /// The status is at least so much; where there is none, it is 0.
    CodeFrom(u32),
    CodeTo(u32),
    Code {
        code: u32,
        equal: bool,
    },
    Header {
        name: String,
        value: String,
        equal: bool,
    },
    /// Without its query.
    Path {
        value: String,
        equal: bool,
    },
}

/// Whether a metric's label can have this value.
pub(crate) fn check_label(text: &str) -> Result<(), String> {
    let text = text.trim();
    let converted = text
        .strip_prefix("string(")
        .and_then(|it| it.strip_suffix(')'));
    let text = converted.unwrap_or(text);
    let named = quoted(text)
        .or(header(text, "request"))
        .or(header(text, "response"));
    match named.is_some() || ATTRIBUTES.contains(&text) {
        true => Ok(()),
        false => Err(format!(
            "must be a text in quotes, request.headers['NAME'], response.headers['NAME'], or one of {}",
            ATTRIBUTES.join(", ")
        )),
    }
}

/// A comparison in a Telemetry access log filter is not supported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not understood: compare response.code with a number, or request.method, request.host, \
     request.url_path or request.headers['NAME'] with a text, and join comparisons by && and ||, without brackets"
)]
pub struct UnsupportedFilter(String);

/// The filter of a log: any of the lists, and all that is in it.
pub fn log_filter(text: &str) -> Result<Vec<Vec<Test>>, UnsupportedFilter> {
    let one = |text: &str| {
        let text = text.trim();
        test(text).ok_or_else(|| UnsupportedFilter(text.to_owned()))
    };
    text.split("||")
        .map(|all| all.split("&&").map(one).collect())
        .collect()
}

fn test(text: &str) -> Option<Test> {
    match text {
        "has(response.code)" => return Some(Test::CodeFrom(1)),
        "!has(response.code)" => return Some(Test::CodeTo(0)),
        _ => {}
    }
    const SIGNS: [char; 4] = ['=', '!', '<', '>'];
    let (left, rest) = text.split_at(text.find(SIGNS)?);
    let (sign, right) = rest.split_at(rest.find(|it| !SIGNS.contains(&it))?);
    let (left, right, equal) = (left.trim(), right.trim(), sign == "==");
    if left == "response.code" {
        let code = u32::from(right.parse::<u16>().ok()?);
        return match sign {
            ">=" => Some(Test::CodeFrom(code)),
            ">" => Some(Test::CodeFrom(code + 1)),
            "<=" => Some(Test::CodeTo(code)),
            "<" => code.checked_sub(1).map(Test::CodeTo),
            "!=" if code == 0 => Some(Test::CodeFrom(1)),
            "==" | "!=" => Some(Test::Code { code, equal }),
            _ => None,
        };
    }
    let value = quoted(right).filter(|_| equal || sign == "!=")?.to_owned();
    let name = match left {
        "request.url_path" => return Some(Test::Path { value, equal }),
        "request.path" => ":path",
        "request.method" => ":method",
        "request.host" => ":authority",
        "request.useragent" => "user-agent",
        other => header(other, "request")?,
    };
    let name = name.to_ascii_lowercase();
    Some(Test::Header { name, value, equal })
}

fn quoted(text: &str) -> Option<&str> {
    let within = |mark: char| text.strip_prefix(mark)?.strip_suffix(mark);
    let inner = within('"').or(within('\''))?;
    (!inner.contains(['"', '\'', '\\'])).then_some(inner)
}

fn header<'a>(text: &'a str, of: &str) -> Option<&'a str> {
    let rest = text.strip_prefix(of)?.strip_prefix(".headers[")?;
    let name = quoted(rest.strip_suffix(']')?)?;
    let fits = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    (!name.is_empty() && name.chars().all(fits)).then_some(name)
}
