//! Applies configured header additions and removals to requests and responses.

use http::{HeaderName, HeaderValue};

use crate::config::{AppendAction, HeaderAddition, HeaderChanges};
use crate::format::StreamInfo;
use crate::head::RequestHead;
use crate::headers::Headers;
use crate::rewrite::{set_authority, set_path};

/// Evaluates the values of the headers to add to a request. A value is `None` if its header is not added. As in Envoy,
/// all values of one configuration level, such as a route, are evaluated before any header is added.
pub(crate) fn request_values(
    additions: &[HeaderAddition],
    head: &RequestHead,
    info: &StreamInfo<'_>,
) -> Vec<Option<String>> {
    let evaluate = |addition: &HeaderAddition| {
        let exists = match &addition.key {
            Some(key) => head.headers.contains_key(key),
            None => head.first(&addition.name).is_some(),
        };
        value(addition, exists, info)
    };
    additions.iter().map(evaluate).collect()
}

/// Adds headers with the `values` from [`request_values`] to a request. Headers are overwritten before any are appended.
pub(crate) fn add_to_request(
    additions: &[HeaderAddition],
    values: &[Option<String>],
    head: &mut RequestHead,
) {
    for overwriting in [true, false] {
        for (addition, value) in additions.iter().zip(values) {
            let Some(value) = value else { continue };
            if overwrites(addition.action) != overwriting {
                continue;
            }
            match &addition.key {
                Some(key) => put(&mut head.headers, key, value, overwriting),
                None => match &*addition.name {
                    ":authority" | "host" => set_authority(head, value),
                    ":path" => set_path(head, value),
                    _ => {}
                },
            }
        }
    }
}

/// Applies the header changes of one configuration level, such as a route or a virtual host, to a response.
pub(crate) fn change_response<'a>(
    changes: &HeaderChanges,
    headers: &mut Headers,
    info: impl FnOnce() -> StreamInfo<'a>,
) {
    for name in &changes.response_remove {
        headers.remove(name);
    }
    if !changes.response_add.is_empty() {
        add_to_response(&changes.response_add, headers, &info());
    }
}

/// Adds headers to a response.
pub(crate) fn add_to_response(
    additions: &[HeaderAddition],
    headers: &mut Headers,
    info: &StreamInfo<'_>,
) {
    if additions.is_empty() {
        return;
    }
    let values: Vec<Option<String>> = {
        let info = StreamInfo {
            response: Some(headers),
            ..*info
        };
        additions
            .iter()
            .map(|addition| {
                let exists = addition
                    .key
                    .as_ref()
                    .is_some_and(|key| headers.contains_key(key));
                value(addition, exists, &info)
            })
            .collect()
    };
    for overwriting in [true, false] {
        for (addition, value) in additions.iter().zip(&values) {
            if let (Some(value), Some(key)) = (value, &addition.key)
                && overwrites(addition.action) == overwriting
            {
                put(headers, key, value, overwriting);
            }
        }
    }
}

fn overwrites(action: AppendAction) -> bool {
    matches!(
        action,
        AppendAction::OverwriteIfExists | AppendAction::OverwriteIfExistsOrAdd
    )
}

/// Returns the header value to add, or `None` if nothing should be added.
fn value(addition: &HeaderAddition, exists: bool, info: &StreamInfo<'_>) -> Option<String> {
    let adds = match addition.action {
        AppendAction::AppendIfExistsOrAdd | AppendAction::OverwriteIfExistsOrAdd => true,
        AppendAction::AddIfAbsent => !exists,
        AppendAction::OverwriteIfExists => exists,
    };
    if !adds {
        return None;
    }
    let value = addition.value.render(info);
    (!value.is_empty() || addition.keep_empty_value).then_some(value)
}

fn put(headers: &mut Headers, key: &HeaderName, value: &str, overwrite: bool) {
    match (HeaderValue::from_str(value), overwrite) {
        (Ok(value), true) => headers.insert(key.clone(), value),
        (Ok(value), false) => headers.append(key.clone(), value),
        // An invalid value is omitted. The value that it should have replaced must not pass for the proxy's own.
        (Err(_), true) => drop(headers.remove(key)),
        (Err(_), false) => {}
    }
}
