//! `/logs/`: serves the host's log files.

use crate::host::safe_open;
use crate::http_response::{Body, text};
use futures_util::StreamExt;
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::io;
use std::path::Path;
use tokio_util::io::ReaderStream;

/// Maximum number of entries in a directory listing.
const MAX_ENTRIES: usize = 10_000;
/// The characters to percent-encode in the file names of a directory listing. The characters that stay unencoded are
/// safe in both URLs and HTML.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// Serves a file below `root`, or a listing if the path is a directory.
pub(super) fn serve(root: &Path, path: &str, query: Option<&str>) -> Response<Body> {
    let mut params = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    if params.any(|(name, _)| name == "query") {
        let message =
            "log queries are not supported on this node; request a file by its path, logs/NAME";
        return text(StatusCode::BAD_REQUEST, message);
    }
    let path = percent_decode_str(path).decode_utf8_lossy();
    serve_path(root, &path).unwrap_or_else(|error| {
        text(
            StatusCode::NOT_FOUND,
            format!("{}/{path}: {error}", root.display()),
        )
    })
}

fn serve_path(root: &Path, path: &str) -> io::Result<Response<Body>> {
    let file = safe_open::open(root, path)?;
    if file.metadata()?.is_file() {
        let chunks = ReaderStream::new(tokio::fs::File::from_std(file));
        let frames = chunks
            .filter_map(|chunk| std::future::ready(chunk.ok().map(|bytes| Ok(Frame::data(bytes)))));
        return Ok(text(StatusCode::OK, "").map(|_| StreamBody::new(frames).boxed_unsync()));
    }
    let mut lines = Vec::new();
    for entry in std::fs::read_dir(safe_open::path_of(&file))?.take(MAX_ENTRIES) {
        let entry = entry?;
        let name = percent_encode(entry.file_name().as_encoded_bytes(), ESCAPED).to_string();
        let end = if entry.file_type()?.is_dir() { "/" } else { "" };
        lines.push(format!("<a href=\"{name}{end}\">{name}{end}</a>\n"));
    }
    lines.sort();
    let mut response = text(StatusCode::OK, format!("<pre>\n{}</pre>\n", lines.concat()));
    let html = HeaderValue::from_static("text/html; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, html);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_are_listed_and_read() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join("a <b>.log"), "a line\n").unwrap();
        let get = |path: &str, query| serve(root.path(), path, query);
        let body = async |path: &str| {
            get(path, None)
                .into_body()
                .collect()
                .await
                .unwrap()
                .to_bytes()
        };
        let name = "a%20%3Cb%3E.log";
        assert_eq!(
            body("").await,
            format!("<pre>\n<a href=\"{name}\">{name}</a>\n</pre>\n")
        );
        assert_eq!(body("%2e%2e/").await, body("").await);
        assert_eq!(body(name).await, "a line\n");
        assert_eq!(get("other", None).status(), 404);
        assert_eq!(get("", Some("query=kubelet")).status(), 400);
    }
}
