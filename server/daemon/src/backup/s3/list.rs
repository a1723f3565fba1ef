//! `ListObjectsV2`, with pagination.

use reqwest::Method;
use roxmltree::Node;

use super::error::S3Error;
use super::transport::{Request, Transport};
use super::xml;

/// Bounds a listing at 100,000 objects.
const MAX_PAGES: usize = 100;

/// An object in a listing.
#[derive(Debug)]
pub struct Object {
    /// The name, relative to the folder.
    pub name: String,
    pub size_bytes: u64,
    /// The time of the upload, as the server formats it.
    pub modified: String,
}

/// One response of `ListObjectsV2`.
struct Page {
    objects: Vec<Object>,
    /// The token for the next page, unless this is the last one.
    continuation_token: Option<String>,
}

/// Lists the objects in `folder` whose names start with `start`, sorted by name.
pub(super) async fn list(
    transport: &Transport,
    folder: &str,
    start: &str,
) -> Result<Vec<Object>, S3Error> {
    let prefix = format!("{folder}{start}");
    let mut objects = Vec::new();
    let mut continuation_token: Option<String> = None;

    for _ in 0..MAX_PAGES {
        let mut request = Request::new(Method::GET, "");
        request.query = vec![("list-type", "2"), ("prefix", &prefix)];
        if let Some(token) = &continuation_token {
            request.query.push(("continuation-token", token));
        }
        let reply = transport.call(&request).await?;
        let page = parse_page(&reply.body, folder)
            .ok_or_else(|| reply.unexpected("a complete ListObjectsV2 result"))?;
        objects.extend(page.objects);

        continuation_token = page.continuation_token;
        if continuation_token.is_none() {
            // Retention counts the objects, so an object that two pages contain must not appear twice.
            objects.sort_by(|one, other| one.name.cmp(&other.name));
            objects.dedup_by(|one, other| one.name == other.name);
            return Ok(objects);
        }
    }
    Err(S3Error::ListingTooLong {
        max_pages: MAX_PAGES,
    })
}

/// Returns `None` if `text` is not a `ListBucketResult`, has a malformed entry, or is truncated and cannot be continued.
fn parse_page(text: &str, folder: &str) -> Option<Page> {
    let document = xml::parse(text, "ListBucketResult")?;
    let result = document.root_element();

    let mut objects = Vec::new();
    for contents in result
        .children()
        .filter(|node| node.has_tag_name("Contents"))
    {
        if let Some(name) = xml::child_text(contents, "Key")?.strip_prefix(folder) {
            objects.push(parse_object(name, contents)?);
        }
    }

    let token = xml::child_text(result, "NextContinuationToken");
    let is_truncated = xml::child_text(result, "IsTruncated") == Some("true");
    if is_truncated && token.is_none() {
        return None;
    }
    Some(Page {
        objects,
        continuation_token: token.map(str::to_owned),
    })
}

fn parse_object(name: &str, contents: Node) -> Option<Object> {
    let modified = xml::child_text(contents, "LastModified").unwrap_or_default();
    Some(Object {
        name: name.to_owned(),
        size_bytes: xml::child_text(contents, "Size")?.parse().ok()?,
        modified: modified.to_owned(),
    })
}
