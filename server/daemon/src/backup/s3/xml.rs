//! The XML documents of S3's API.

use roxmltree::{Document, Node};

/// Returns `None` unless `xml` is well formed and its root element is named `root`.
pub(super) fn parse<'a>(xml: &'a str, root: &str) -> Option<Document<'a>> {
    let document = Document::parse(xml).ok()?;
    let has_root = document.root_element().has_tag_name(root);
    has_root.then_some(document)
}

/// Returns the text of the first child of `parent` that is named `name`, unless that text is missing or empty.
pub(super) fn child_text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let child = parent.children().find(|node| node.has_tag_name(name))?;
    child.text().filter(|text| !text.is_empty())
}

/// Escapes the text of an element.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}
