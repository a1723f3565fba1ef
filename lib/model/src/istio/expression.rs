//! CEL expressions in Telemetry resources. Istio accepts all of CEL; Trireme supports only the subset that its proxies
//! can evaluate without a CEL interpreter.

/// The CEL attributes that a Telemetry resource can use as the value of a metric label. String literals and header
/// lookups are also allowed.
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

/// One comparison in an access log filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogCondition {
    /// The response code is at least this value. A missing code counts as 0.
    CodeAtLeast(u32),
    CodeAtMost(u32),
    Code {
        code: u32,
        equal: bool,
    },
    Header {
        name: String,
        value: String,
        equal: bool,
    },
    /// Compares the request path without the query string.
    Path {
        value: String,
        equal: bool,
    },
}

/// The value expression of a metric label is not supported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "must be a quoted string, request.headers['NAME'], response.headers['NAME'], or one of {}",
    ATTRIBUTES.join(", ")
)]
pub struct UnsupportedLabel;

/// Validates the value expression of a metric label.
pub fn check_label(text: &str) -> Result<(), UnsupportedLabel> {
    let text = text.trim();
    let converted = text
        .strip_prefix("string(")
        .and_then(|rest| rest.strip_suffix(')'));
    let text = converted.unwrap_or(text);
    let operand = quoted(text)
        .or(header(text, "request"))
        .or(header(text, "response"));
    match operand.is_some() || ATTRIBUTES.contains(&text) {
        true => Ok(()),
        false => Err(UnsupportedLabel),
    }
}

/// A comparison in a Telemetry access log filter is not supported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not supported: compare response.code with a number, or request.method, request.host, \
     request.url_path or request.headers['NAME'] with a string, and join comparisons with && and ||, without \
     parentheses"
)]
pub struct UnsupportedFilter(String);

/// Parses an access log filter such as `a && b || c` into an OR of ANDs. Each inner list holds comparisons that must
/// all be true. The filter matches if any inner list does.
pub fn log_filter(text: &str) -> Result<Vec<Vec<LogCondition>>, UnsupportedFilter> {
    let parse_one = |text: &str| {
        let text = text.trim();
        parse_comparison(text).ok_or_else(|| UnsupportedFilter(text.to_owned()))
    };
    text.split("||")
        .map(|all| all.split("&&").map(parse_one).collect())
        .collect()
}

fn parse_comparison(text: &str) -> Option<LogCondition> {
    match text {
        "has(response.code)" => return Some(LogCondition::CodeAtLeast(1)),
        "!has(response.code)" => return Some(LogCondition::CodeAtMost(0)),
        _ => {}
    }

    const OPERATOR_CHARS: [char; 4] = ['=', '!', '<', '>'];
    let (left, rest) = text.split_at(text.find(OPERATOR_CHARS)?);
    let (operator, right) =
        rest.split_at(rest.find(|character| !OPERATOR_CHARS.contains(&character))?);
    let left = left.trim();
    let right = right.trim();
    let equal = operator == "==";
    if left == "response.code" {
        let code = u32::from(right.parse::<u16>().ok()?);
        return match operator {
            ">=" => Some(LogCondition::CodeAtLeast(code)),
            ">" => Some(LogCondition::CodeAtLeast(code + 1)),
            "<=" => Some(LogCondition::CodeAtMost(code)),
            "<" => code.checked_sub(1).map(LogCondition::CodeAtMost),
            "!=" if code == 0 => Some(LogCondition::CodeAtLeast(1)),
            "==" | "!=" => Some(LogCondition::Code { code, equal }),
            _ => None,
        };
    }

    let value = quoted(right)
        .filter(|_| equal || operator == "!=")?
        .to_owned();
    let name = match left {
        "request.url_path" => return Some(LogCondition::Path { value, equal }),
        "request.path" => ":path",
        "request.method" => ":method",
        "request.host" => ":authority",
        "request.useragent" => "user-agent",
        other => header(other, "request")?,
    };
    let name = name.to_ascii_lowercase();
    Some(LogCondition::Header { name, value, equal })
}

fn quoted(text: &str) -> Option<&str> {
    let strip_quotes = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    let inner = strip_quotes('"').or(strip_quotes('\''))?;
    (!inner.contains(['"', '\'', '\\'])).then_some(inner)
}

fn header<'a>(text: &'a str, variable: &str) -> Option<&'a str> {
    let rest = text.strip_prefix(variable)?.strip_prefix(".headers[")?;
    let name = quoted(rest.strip_suffix(']')?)?;
    let is_allowed =
        |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    (!name.is_empty() && name.chars().all(is_allowed)).then_some(name)
}
