//! Serves the dashboard's static files with their security headers.

use bytes::Bytes;
use http::{Response, StatusCode, header};

/// URL path of the dashboard.
pub const ROOT: &str = "/dashboard/";

/// Content Security Policy: only same-origin files and connections, no conversion of strings to HTML or code, and no
/// framing.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Returns the response for `path` if it is one of the dashboard's files.
pub fn file(path: &str) -> Option<Response<Bytes>> {
    if path == ROOT.trim_end_matches('/') {
        let found = Response::builder().status(StatusCode::FOUND);
        return found.header(header::LOCATION, ROOT).body(Bytes::new()).ok();
    }
    let name = match path.strip_prefix(ROOT)? {
        "" => "index.html",
        name => name,
    };
    let (_, content) = FILES.iter().find(|(known, _)| *known == name)?;
    let media_type = match name.rsplit('.').next()? {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => return None,
    };
    Response::builder()
        .header(header::CONTENT_TYPE, media_type)
        .header(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CACHE_CONTROL, "no-cache")
        .header("cross-origin-opener-policy", "same-origin")
        .body(Bytes::from_static(content))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_small_and_all_imports_are_embedded() {
        let bytes: usize = FILES.iter().map(|(_, content)| content.len()).sum();
        assert!(bytes < 200_000, "{bytes} bytes");
        for (name, content) in FILES {
            assert!(file(&format!("{ROOT}{name}")).is_some(), "{name}");
            for rest in String::from_utf8_lossy(content).split(" from './").skip(1) {
                let imported = rest.split('\'').next().unwrap();
                assert!(
                    file(&format!("{ROOT}{imported}")).is_some(),
                    "{name}: {imported}"
                );
            }
        }
        assert!(file("/dashboard/../Cargo.toml").is_none());
    }
}
