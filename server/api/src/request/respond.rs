//! Content negotiation and HTTP response encoding.

pub(crate) mod field_order;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use trireme_model::Value;
use trireme_model::status::Status;
use trireme_rules::protobuf;

/// An error while streaming a body. It closes the connection, so the client sees a truncated body.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;
/// The body type of all responses of this crate.
pub type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, BodyError>;

/// A response extension that marks a streamed list. Unlike other streamed responses, a list is not long-running.
#[derive(Clone, Copy)]
pub(crate) struct StreamedList;

/// Maximum length of one Warning header. Longer ones are truncated, as in kube-apiserver.
pub(crate) const MAX_WARNING_BYTES: usize = 256;
/// Maximum number of warnings per response. The limit keeps the `Warning` headers within the header size limits that
/// are commonly enforced.
pub(crate) const MAX_WARNINGS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Json,
    Yaml,
    /// The Kubernetes protobuf encoding, which is used only if the client accepts no other encoding. This server has no
    /// protobuf field numbers for the newest API fields, so its protobuf responses omit those fields.
    Protobuf,
}

/// The representation of an object that the client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    Full,
    Table,
    /// PartialObjectMetadata, or a list of them.
    Metadata,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Accepted {
    pub encoding: Encoding,
    pub shape: Shape,
    /// True if the client requested the Table or metadata representation in version `meta.k8s.io/v1beta1`.
    pub beta: bool,
}

/// One media range of an Accept header, with its parameters and quality.
pub(crate) struct MediaRange<'a> {
    pub media_type: &'a str,
    parameters: Vec<(&'a str, &'a str)>,
    quality_permille: u32,
}

impl MediaRange<'_> {
    pub fn parameter(&self, name: &str) -> &str {
        self.parameters
            .iter()
            .find(|(key, _)| *key == name)
            .map_or("", |(_, value)| value)
    }
}

/// Parses the Accept header, most preferred first. A missing header accepts anything.
pub(crate) fn media_ranges(headers: &HeaderMap) -> Vec<MediaRange<'_>> {
    let text = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("");
    let text = if text.trim().is_empty() { "*/*" } else { text };
    let mut ranges: Vec<MediaRange> = text
        .split(',')
        .filter_map(|clause| {
            let mut parts = clause.split(';').map(str::trim);
            let media_type = parts.next().filter(|media_type| !media_type.is_empty())?;
            let parameters: Vec<_> = parts.filter_map(|part| part.split_once('=')).collect();
            let quality_permille = parameters
                .iter()
                .find(|(key, _)| *key == "q")
                .and_then(|(_, value)| value.parse::<f32>().ok())
                .map_or(1000, |quality| (quality.clamp(0.0, 1.0) * 1000.0) as u32);
            Some(MediaRange {
                media_type,
                parameters,
                quality_permille,
            })
        })
        .filter(|range| range.quality_permille > 0)
        .collect();
    // Sort the media ranges by descending `q` value. The sort is stable, so ranges with equal values keep their order
    // in the header.
    ranges.sort_by_key(|range| std::cmp::Reverse(range.quality_permille));
    ranges
}

/// Selects the response encoding and representation (full object, Table or metadata only) from the `Accept` header. The
/// client's most preferred supported choice wins.
pub(crate) fn negotiate(headers: &HeaderMap) -> Result<Accepted, Status> {
    choose(headers, true)
}

/// Selects the encoding for a response that cannot be rendered as a Table or as metadata only.
pub(crate) fn negotiate_full(headers: &HeaderMap) -> Result<Accepted, Status> {
    choose(headers, false)
}

fn choose(headers: &HeaderMap, has_rows: bool) -> Result<Accepted, Status> {
    for range in media_ranges(headers) {
        let encoding = match range.media_type {
            "application/json" | "application/*" | "*/*" => Encoding::Json,
            "application/yaml" => Encoding::Yaml,
            _ => continue,
        };
        let version = range.parameter("v");
        let is_known = range.parameter("g") == "meta.k8s.io" && matches!(version, "v1" | "v1beta1");
        let shape = match range.parameter("as") {
            "" => Shape::Full,
            _ if !has_rows || !is_known => continue,
            "Table" => Shape::Table,
            "PartialObjectMetadata" | "PartialObjectMetadataList" => Shape::Metadata,
            _ => continue,
        };
        let beta = shape != Shape::Full && version == "v1beta1";
        return Ok(Accepted {
            encoding,
            shape,
            beta,
        });
    }

    let is_full_protobuf = |range: &MediaRange<'_>| {
        range.media_type == protobuf::MEDIA_TYPE && range.parameter("as").is_empty()
    };
    match media_ranges(headers).iter().any(is_full_protobuf) {
        true => Ok(Accepted {
            encoding: Encoding::Protobuf,
            shape: Shape::Full,
            beta: false,
        }),
        false => Err(not_acceptable()),
    }
}

pub(crate) fn not_acceptable() -> Status {
    Status::not_acceptable(&["application/json", "application/yaml", protobuf::MEDIA_TYPE])
}

pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never: !| match never {})
        .boxed_unsync()
}

pub(crate) fn empty() -> Body {
    full(Bytes::new())
}

pub(crate) fn bytes(
    code: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(full(body));
    *response.status_mut() = code;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn text(code: StatusCode, body: impl Into<String>) -> Response<Body> {
    bytes(code, "text/plain; charset=utf-8", body.into())
}

/// Builds a response from serialized JSON, transcoded to the client's encoding.
pub(crate) fn document(encoding: Encoding, code: StatusCode, json: Vec<u8>) -> Response<Body> {
    match encoding {
        Encoding::Json => bytes(code, "application/json", json),
        Encoding::Yaml => {
            let yaml = serde_json::from_slice::<Value>(&json)
                .map_err(|error| error.to_string())
                .and_then(|value| {
                    trireme_yaml::manifest::to_string(&value).map_err(|error| error.to_string())
                });
            match yaml {
                Ok(yaml) => bytes(code, "application/yaml", yaml),
                Err(error) => failure(&Status::internal(format!(
                    "failed to encode the response as YAML: {error}"
                ))),
            }
        }
        Encoding::Protobuf => {
            let value = serde_json::from_slice::<Value>(&json);
            let message = value.map_err(|error| error.to_string());
            match message
                .and_then(|value| protobuf::encode(&value).map_err(|error| error.to_string()))
            {
                Ok(message) => bytes(code, protobuf::MEDIA_TYPE, message),
                // Protobuf encoding fails for some objects, such as custom resources. Respond with 406 Not Acceptable.
                Err(error) => {
                    tracing::debug!(error, "failed to encode the response as protobuf");
                    failure(&not_acceptable())
                }
            }
        }
    }
}

pub(crate) fn value(encoding: Encoding, code: StatusCode, value: &Value) -> Response<Body> {
    document(encoding, code, value.to_string().into_bytes())
}

/// Builds an error response, which is always a JSON Status.
pub(crate) fn failure(status: &Status) -> Response<Body> {
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut object = status.to_value();
    // The error for an expired list can carry a continue token. Move the token from the Status's `details` to its list
    // metadata.
    if let Some(token) = object
        .get_mut("details")
        .and_then(Value::as_object_mut)
        .and_then(|details| details.remove("continue"))
    {
        object["metadata"]["continue"] = token;
    }
    let mut response = document(Encoding::Json, code, field_order::status(&object));
    if let Some(seconds) = status.retry_after_seconds() {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    if code == StatusCode::UNAUTHORIZED {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    warn(&mut response, &status.warnings);
    response
}

/// Adds `Warning` headers (RFC 7234, code 299), which kubectl prints.
pub(crate) fn warn(response: &mut Response<Body>, warnings: &[String]) {
    for warning in warnings.iter().take(MAX_WARNINGS) {
        let mut quoted = String::from("299 - \"");
        for character in warning.chars() {
            if quoted.len() > MAX_WARNING_BYTES {
                break;
            }
            match character {
                '"' | '\\' => {
                    quoted.push('\\');
                    quoted.push(character);
                }
                character if character.is_control() => quoted.push(' '),
                character => quoted.push(character),
            }
        }
        quoted.push('"');
        if let Ok(value) = HeaderValue::from_bytes(quoted.as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JSON: Accepted = Accepted {
        encoding: Encoding::Json,
        shape: Shape::Full,
        beta: false,
    };

    fn accept(text: &str) -> Result<Accepted, u16> {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT, text.parse().unwrap());
        negotiate(&headers).map_err(|status| status.code)
    }

    #[test]
    fn first_supported_media_type_is_chosen() {
        let kubectl = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
        assert_eq!(accept(kubectl).unwrap().shape, Shape::Table);
        assert_eq!(
            accept("application/vnd.kubernetes.protobuf,application/json"),
            Ok(JSON)
        );
        assert_eq!(accept("*/*"), Ok(JSON));
        assert_eq!(accept("application/yaml").unwrap().encoding, Encoding::Yaml);
        assert_eq!(accept("application/yaml;q=0.5, application/json"), Ok(JSON));
        assert_eq!(
            accept("application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json")
                .unwrap()
                .shape,
            Shape::Metadata
        );
        assert_eq!(accept("image/png"), Err(406));
        let protobuf = accept("application/vnd.kubernetes.protobuf").unwrap();
        assert_eq!(protobuf.encoding, Encoding::Protobuf);
    }
}
