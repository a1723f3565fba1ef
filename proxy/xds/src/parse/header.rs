//! Parses header mutations: headers to add and to remove.

use trireme_proxy_core::config::{AppendAction, HeaderAddition, HeaderChanges};

use super::error::{ErrorContext, ParseResult, each, invalid_field};
use super::value::header_names;
use crate::pb::envoy::config::core::v3 as core;

pub(super) fn additions(
    field: &str,
    options: &[core::HeaderValueOption],
) -> ParseResult<Vec<HeaderAddition>> {
    each(field, options, addition)
}

fn addition(option: &core::HeaderValueOption) -> ParseResult<HeaderAddition> {
    use core::header_value_option::HeaderAppendAction;
    let Some(header) = &option.header else {
        return Err(invalid_field("header", "is required"));
    };
    if header.key.is_empty() {
        return Err(invalid_field("header.key", "must not be empty"));
    }

    let lower = header.key.to_ascii_lowercase();
    let changeable = !lower.starts_with(':') || matches!(lower.as_str(), ":path" | ":authority");
    if !changeable || lower == "host" {
        return Err(invalid_field(
            "header.key",
            format!(
                "cannot modify header {:?}: pseudo-headers and the Host header may not be modified",
                header.key
            ),
        ));
    }

    let value = if header.raw_value.is_empty() {
        header.value.as_str()
    } else {
        std::str::from_utf8(&header.raw_value)
            .map_err(|_| invalid_field("header.raw_value", "must be UTF-8"))?
    };

    // If the deprecated `append` flag is set, it determines whether the header is appended or overwritten, and
    // `append_action` is not consulted. Envoy also prefers `append` to the default `append_action`.
    #[allow(deprecated)]
    let append = option.append.as_ref().map(|append| append.value);
    let action = match (append, HeaderAppendAction::try_from(option.append_action)) {
        (Some(true), _) => AppendAction::AppendIfExistsOrAdd,
        (Some(false), _) => AppendAction::OverwriteIfExistsOrAdd,
        (None, Ok(HeaderAppendAction::AppendIfExistsOrAdd)) => AppendAction::AppendIfExistsOrAdd,
        (None, Ok(HeaderAppendAction::AddIfAbsent)) => AppendAction::AddIfAbsent,
        (None, Ok(HeaderAppendAction::OverwriteIfExistsOrAdd)) => {
            AppendAction::OverwriteIfExistsOrAdd
        }
        (None, Ok(HeaderAppendAction::OverwriteIfExists)) => AppendAction::OverwriteIfExists,
        (None, Err(_)) => {
            return Err(invalid_field(
                "append_action",
                format!("unknown enum value {}", option.append_action),
            ));
        }
    };

    let mut addition = HeaderAddition::new(&header.key, value, action).at("header.value")?;
    if addition.key.is_none() && !lower.starts_with(':') {
        return Err(invalid_field(
            "header.key",
            format!("{:?} is not a valid header name", header.key),
        ));
    }
    addition.keep_empty_value = option.keep_empty_value;
    Ok(addition)
}

/// Parses the header additions and removals for requests and for responses. The four lists belong to one level of a
/// route configuration, such as a route or a virtual host.
pub(super) fn changes(
    request_add: &[core::HeaderValueOption],
    request_remove: &[String],
    response_add: &[core::HeaderValueOption],
    response_remove: &[String],
) -> ParseResult<HeaderChanges> {
    for name in request_remove {
        if name.starts_with(':') || name.eq_ignore_ascii_case("host") {
            return Err(invalid_field(
                "request_headers_to_remove",
                format!(
                    "cannot remove header {name:?}: pseudo-headers and the Host header may not be removed"
                ),
            ));
        }
    }
    Ok(HeaderChanges {
        request_add: additions("request_headers_to_add", request_add)?,
        request_remove: header_names("request_headers_to_remove", request_remove)?,
        response_add: additions("response_headers_to_add", response_add)?,
        response_remove: header_names("response_headers_to_remove", response_remove)?,
    })
}
