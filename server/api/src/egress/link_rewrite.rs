//! Rewrites root-relative links in proxied HTML so that they point under the proxy path.

/// The HTML attributes that contain a URL, listed per element and sorted by element name.
const URL_ATTRIBUTES: &[(&str, &[&str])] = &[
    ("a", &["href"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["formaction", "src", "usemap"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("track", &["src"]),
    ("video", &["poster", "src"]),
];
/// Raw text elements, whose content is not parsed for tags.
const RAW_TEXT_ELEMENTS: [&str; 4] = ["script", "style", "textarea", "title"];

/// Prepends `prefix` to a root-relative URL. Returns `None` if the URL is not root-relative or already starts with
/// `prefix`.
pub(crate) fn rewrite_url(address: &str, prefix: &str) -> Option<String> {
    let is_root_relative = address.starts_with('/') && !address.starts_with("//");
    (is_root_relative && !address.starts_with(prefix)).then(|| format!("{prefix}{address}"))
}

/// Prepends `prefix` to all root-relative URLs in a page. All other bytes are preserved.
pub(crate) fn rewrite(page: &[u8], prefix: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(page.len() + 1024);
    let mut rest = page;
    while let Some(at) = find(rest, b"<") {
        out.extend_from_slice(&rest[..at]);
        rest = &rest[at..];
        let end = if rest.starts_with(b"<!--") {
            find(rest, b"-->").map_or(rest.len(), |end| end + 3)
        } else if rest.get(1).is_some_and(u8::is_ascii_alphabetic) {
            let (end, element) = tag(rest, prefix, &mut out);
            rest = &rest[end..];
            if RAW_TEXT_ELEMENTS.contains(&element.as_str()) {
                let end = closing_tag_offset(rest, &element);
                out.extend_from_slice(&rest[..end]);
                rest = &rest[end..];
            }
            continue;
        } else {
            1
        };
        out.extend_from_slice(&rest[..end]);
        rest = &rest[end..];
    }
    out.extend_from_slice(rest);
    out
}

fn find(text: &[u8], needle: &[u8]) -> Option<usize> {
    text.windows(needle.len()).position(|part| part == needle)
}

/// Returns the offset of the element's closing tag, or the length of `text` if there is none.
fn closing_tag_offset(text: &[u8], element: &str) -> usize {
    let needle = format!("</{element}");
    text.windows(needle.len())
        .position(|part| part.eq_ignore_ascii_case(needle.as_bytes()))
        .unwrap_or(text.len())
}

/// Copies one opening HTML tag to `out`, and prepends `prefix` to the root-relative URLs in its attributes. Returns the
/// tag's length in the input and its element name.
fn tag(text: &[u8], prefix: &str, out: &mut Vec<u8>) -> (usize, String) {
    let word = |from: usize, ends: &[u8]| {
        text[from..]
            .iter()
            .position(|byte| byte.is_ascii_whitespace() || ends.contains(byte))
            .map_or(text.len(), |length| from + length)
    };
    let lower = |part: &[u8]| String::from_utf8_lossy(part).to_ascii_lowercase();
    let mut at = word(1, b"/>");
    let element = lower(&text[1..at]);
    let url_attributes = URL_ATTRIBUTES
        .binary_search_by(|(name, _)| (*name).cmp(&element))
        .map_or(&[][..], |index| URL_ATTRIBUTES[index].1);
    out.extend_from_slice(&text[..at]);
    while at < text.len() {
        let byte = text[at];
        if byte == b'>' {
            out.push(byte);
            return (at + 1, element);
        }

        if byte.is_ascii_whitespace() || byte == b'/' {
            out.push(byte);
            at += 1;
            continue;
        }

        let name_end = word(at + 1, b"=/>");
        let name = lower(&text[at..name_end]);
        let mut value = name_end;
        while text.get(value).is_some_and(u8::is_ascii_whitespace) {
            value += 1;
        }

        if text.get(value) != Some(&b'=') {
            out.extend_from_slice(&text[at..name_end]);
            at = name_end;
            continue;
        }

        value += 1;
        while text.get(value).is_some_and(u8::is_ascii_whitespace) {
            value += 1;
        }
        let end = match text.get(value) {
            Some(quote @ (b'"' | b'\'')) => {
                value += 1;
                find(&text[value..], &[*quote]).map_or(text.len(), |length| value + length)
            }
            _ => word(value, b">"),
        };
        out.extend_from_slice(&text[at..value]);

        let address = &text[value..end];
        let to = std::str::from_utf8(address)
            .ok()
            .filter(|_| url_attributes.contains(&name.as_str()))
            .and_then(|address| rewrite_url(address, prefix));
        out.extend_from_slice(to.as_deref().map_or(address, str::as_bytes));
        at = end;
        if matches!(text.get(at), Some(b'"' | b'\'')) {
            out.push(text[at]);
            at += 1;
        }
    }
    (at, element)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rewritten(page: &str) -> String {
        String::from_utf8(rewrite(page.as_bytes(), "/p/proxy")).unwrap()
    }

    #[test]
    fn elements_are_in_order() {
        assert!(URL_ATTRIBUTES.is_sorted_by_key(|(element, _)| element));
    }

    #[test]
    fn root_relative_urls_get_the_prefix() {
        for (page, needle) in [
            (r#"<a href="/x">t</a>"#, r#"<a href="/p/proxy/x">t</a>"#),
            (
                "<IMG class=a SRC = '/i.png' >",
                "<IMG class=a SRC = '/p/proxy/i.png' >",
            ),
            ("<form action=/go><br/>", "<form action=/p/proxy/go><br/>"),
            (
                r#"<script src="/a.js">"<a href='/no'>"</SCRIPT><link rel=x href="/b">"#,
                r#"<script src="/p/proxy/a.js">"<a href='/no'>"</SCRIPT><link rel=x href="/p/proxy/b">"#,
            ),
        ] {
            assert_eq!(rewritten(page), needle);
        }
    }

    #[test]
    fn other_content_is_unchanged() {
        for page in [
            "",
            "<",
            "a < b",
            "<a",
            "<a href",
            "<a href=",
            "<a href=\"",
            r#"<a href="x" title="/x">"#,
            r#"<a href="//host/x">"#,
            r#"<a href="https://host/x">"#,
            r#"<a href="/p/proxy/x">"#,
            r#"<!-- <a href="/x"> --><p href="/x">"#,
            "<!DOCTYPE html></a><title>/x",
        ] {
            assert_eq!(rewritten(page), page);
        }
        let bytes = b"<p>\xff\xfe<a href='\xff'>";
        assert_eq!(rewrite(bytes, "/p"), bytes);
    }
}
