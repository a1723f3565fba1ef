//! The list verb: a consistent snapshot of a collection, with pagination.

mod cursor;
mod item_writer;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::json;
use trireme_model::Value;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_state::Revision;

use super::{Caller, Selection, parse_version};
use crate::registry::{component_status, resource_metrics};
use crate::request::route::Target;
use crate::storage::document::Document;
use crate::storage::store::Freshness;
pub(crate) use cursor::Cursor;
use item_writer::ItemWriter;

/// A list is streamed if its objects total at least this size and more objects may follow. Smaller lists are encoded at
/// once. The limit is low because a decoded object can take twenty times the memory of its JSON.
pub(crate) const MAX_BUFFERED_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum VersionMatch {
    #[default]
    Unset,
    Exact,
    NotOlderThan,
}

#[derive(Clone, Debug)]
pub(crate) struct ListRequest {
    pub target: Target,
    pub selection: Selection,
    /// Maximum number of items per page. 0 means no limit.
    pub limit: usize,
    /// Size in bytes at which a page ends even if it has fewer than `limit` items. 0 means no limit. If this limit is
    /// set, the list omits `remainingItemCount`.
    pub limit_bytes: usize,
    pub continue_token: String,
    pub resource_version: String,
    pub version_match: VersionMatch,
    /// True if the response consists of whole objects in compact JSON, which is how they are stored.
    pub is_plain_json: bool,
}

impl ListRequest {
    /// Creates a request that lists the whole collection.
    pub fn of(target: Target) -> ListRequest {
        ListRequest {
            target,
            selection: Selection {
                is_network_view: false,
                labels: trireme_model::selector::LabelSelector::everything(),
                fields: trireme_model::selector::FieldSelector::everything(),
            },
            limit: 0,
            limit_bytes: 0,
            continue_token: String::new(),
            resource_version: String::new(),
            version_match: VersionMatch::Unset,
            is_plain_json: false,
        }
    }

    /// Returns true if the response is a copy of the stored collection, for which no object is decoded.
    fn copies_collection(&self) -> bool {
        self.is_plain_json
            && self.limit == 0
            && self.selection.is_everything()
            && self.target.kind.serves_stored_form()
    }
}

pub(crate) fn parse_match(text: &str) -> Result<VersionMatch, Status> {
    match text {
        "" => Ok(VersionMatch::Unset),
        "Exact" => Ok(VersionMatch::Exact),
        "NotOlderThan" => Ok(VersionMatch::NotOlderThan),
        other => Err(Status::bad_request(format!(
            "resourceVersionMatch: Unsupported value: {other:?}: supported values: \"Exact\", \"NotOlderThan\""
        ))),
    }
}

/// The result of a list request.
pub(crate) enum Listed {
    Complete(Listing),
    /// A list that is too large to hold in memory. The cursor has not returned any of its objects yet.
    Large(Cursor),
}

/// A list that is held in memory, or one chunk of a large list.
#[derive(Debug)]
pub(crate) struct Listing {
    pub kind: Kind,
    pub revision: Revision,
    pub continue_token: String,
    pub remaining: Option<u64>,
    pub items: Vec<Document>,
}

impl Listing {
    pub fn without_items(&self) -> Listing {
        Listing {
            kind: self.kind.clone(),
            continue_token: self.continue_token.clone(),
            items: Vec::new(),
            ..*self
        }
    }

    /// Splits the items into consecutive listings of at most `max_bytes` of JSON, or of one item. Returns at least one.
    pub fn split(mut self, max_bytes: usize) -> Vec<Listing> {
        let mut pieces = Vec::new();
        let mut piece = self.without_items();
        let mut bytes = 0;
        for item in std::mem::take(&mut self.items) {
            if bytes > 0 && bytes + item.json_bytes() > max_bytes {
                pieces.push(std::mem::replace(&mut piece, self.without_items()));
                bytes = 0;
            }
            bytes += item.json_bytes();
            piece.items.push(item);
        }
        pieces.push(piece);
        pieces
    }

    pub fn metadata(&self) -> Value {
        let mut metadata = json!({ "resourceVersion": self.revision.to_string() });
        if !self.continue_token.is_empty() {
            metadata["continue"] = self.continue_token.as_str().into();
        }
        if let Some(remaining) = self.remaining {
            metadata["remainingItemCount"] = remaining.into();
        }
        metadata
    }

    pub fn to_json(&self) -> Vec<u8> {
        let head = format!(
            "{{\"kind\":\"{}\",\"apiVersion\":\"{}\",\"metadata\":{},\"items\":[",
            self.kind.list_kind(),
            self.kind.api_version(),
            self.metadata()
        );
        let mut out = head.into_bytes();
        self.write_items(&mut out);
        out.extend_from_slice(b"]}");
        out
    }

    /// Appends the items as JSON, separated by commas.
    pub fn write_items(&self, out: &mut Vec<u8>) {
        let writer = ItemWriter::new(&self.kind);
        // Reserve the space up front to avoid repeated reallocation.
        out.reserve(self.items.iter().map(|item| item.json_bytes() + 1).sum());
        for (index, item) in self.items.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            writer.write(item, out);
        }
    }
}

/// The decoded `continue` token of a paginated list. It holds the revision and key at which the next page starts.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Continue {
    v: String,
    /// The revision at which the next page is read. The value 0 selects the latest revision, and is used after the
    /// revision of the first page has been compacted.
    rv: Revision,
    start: String,
    /// The number of remaining objects, if known, so that they need not be counted again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    left: Option<u64>,
}

const CONTINUE_VERSION: &str = "meta.k8s.io/v1";

impl Continue {
    fn encode(revision: Revision, start: &str, left: Option<u64>) -> String {
        let token = Continue {
            v: CONTINUE_VERSION.to_owned(),
            rv: revision,
            start: start.to_owned(),
            left,
        };
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
    }

    fn decode(text: &str, prefix: &str) -> Result<Continue, Status> {
        let bad_request =
            |detail: &str| Status::bad_request(format!("continue key is not valid: {detail}"));
        let bytes = URL_SAFE_NO_PAD
            .decode(text)
            .map_err(|_| bad_request("illegal base64 data"))?;
        let token: Continue = serde_json::from_slice(&bytes)
            .map_err(|_| bad_request("not a token issued by this server"))?;
        if token.v != CONTINUE_VERSION {
            return Err(bad_request(&format!(
                "server does not recognize this encoded version {:?}",
                token.v
            )));
        }
        if !token.start.starts_with(prefix) {
            return Err(bad_request(
                "the token was issued for another resource collection",
            ));
        }
        Ok(token)
    }
}

pub(crate) async fn list(caller: &Caller<'_>, request: ListRequest) -> Result<Listed, Status> {
    let registry = caller.registry;
    let target = &request.target;
    let selection = &request.selection;
    caller.authorize("list", target, Some(selection)).await?;
    if target.kind.is_metrics() {
        let listing = resource_metrics::list(&registry.resource_metrics, target, selection).await;
        return listing.map(Listed::Complete);
    }
    if target.kind.is_computed() {
        let listing = component_status::list(&registry.store, target, selection).await;
        return listing.map(Listed::Complete);
    }
    // A page with its own size limit in bytes is already bounded, so it is never streamed.
    let max_buffered_bytes = MAX_BUFFERED_BYTES.max(request.limit_bytes);
    let mut cursor = Cursor::open(registry, request).await?;
    match cursor.fill(max_buffered_bytes).await? {
        true => cursor.next_chunk().await.map(Listed::Complete),
        false => Ok(Listed::Large(cursor)),
    }
}

fn expired_token(start: &str) -> Status {
    let inconsistent = Continue::encode(0, start, None);
    let message = "The provided continue parameter is too old to display a consistent list result. You can start a \
                   new list without the continue parameter, or use the continue token in this response to retrieve \
                   the remainder of the results. Continuing with the provided token results in an inconsistent list \
                   - objects that were created, modified, or deleted between the time the first chunk was returned \
                   and now may show up in the list.";
    Status {
        details: Some(json!({ "continue": inconsistent })),
        ..Status::expired(message)
    }
}

/// How a list request reads the store: the required freshness, the exact revision if there is one, and the key to start
/// at.
struct Plan {
    freshness: Freshness,
    exact: Option<Revision>,
    start: String,
    left: Option<u64>,
}

fn plan(request: &ListRequest, prefix: &str) -> Result<Plan, Status> {
    let version = parse_version(&request.resource_version)?;
    let bad_request = |detail: &str| {
        Err(Status::bad_request(format!(
            "resourceVersionMatch: Forbidden: {detail}"
        )))
    };
    if !request.continue_token.is_empty() {
        if request.version_match != VersionMatch::Unset {
            return bad_request("resourceVersionMatch is forbidden when continue is provided");
        }
        if version.is_some_and(|version| version != 0) {
            return Err(Status::bad_request(
                "specifying resource version is not allowed when using continue",
            ));
        }
        let token = Continue::decode(&request.continue_token, prefix)?;
        let (freshness, exact) = match token.rv {
            0 => (Freshness::Linearizable, None),
            revision => (Freshness::NotOlderThan(revision), Some(revision)),
        };
        return Ok(Plan {
            freshness,
            exact,
            start: token.start,
            left: token.left,
        });
    }

    let start = prefix.to_owned();
    let plan = |freshness, exact| {
        Ok(Plan {
            freshness,
            exact,
            start: start.clone(),
            left: None,
        })
    };
    match (version, request.version_match) {
        (None, VersionMatch::Unset) => plan(Freshness::Linearizable, None),
        (None, _) => {
            bad_request("resourceVersionMatch is forbidden unless resourceVersion is provided")
        }
        (Some(0), VersionMatch::Exact) => {
            bad_request("resourceVersionMatch \"Exact\" is forbidden for resourceVersion \"0\"")
        }
        (Some(0), _) => plan(Freshness::Any, None),
        (Some(revision), VersionMatch::Exact) => {
            plan(Freshness::NotOlderThan(revision), Some(revision))
        }
        (Some(revision), VersionMatch::NotOlderThan) => {
            plan(Freshness::NotOlderThan(revision), None)
        }
        // For backward compatibility, a paginated list with a resourceVersion but no `resourceVersionMatch` reads at
        // exactly that resourceVersion.
        (Some(revision), VersionMatch::Unset) if request.limit > 0 => {
            plan(Freshness::NotOlderThan(revision), Some(revision))
        }
        (Some(revision), VersionMatch::Unset) => plan(Freshness::NotOlderThan(revision), None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_token_is_bound_to_its_collection() {
        let token = Continue::encode(7, "/registry/pods/a/b\0", Some(3));
        let decoded = Continue::decode(&token, "/registry/pods/a/").unwrap();
        assert_eq!(
            (decoded.rv, decoded.start.as_str()),
            (7, "/registry/pods/a/b\0")
        );
        assert_eq!(
            Continue::decode(&token, "/registry/secrets/")
                .unwrap_err()
                .code,
            400
        );
        assert_eq!(
            Continue::decode("%%%", "/registry/pods/").unwrap_err().code,
            400
        );
    }

    #[test]
    fn resource_version_determines_freshness() {
        let target = Target::object(trireme_model::kinds::POD, "a", "");
        let at = |version: &str, version_match, limit| {
            let request = ListRequest {
                resource_version: version.to_owned(),
                version_match,
                limit,
                limit_bytes: 0,
                ..ListRequest::of(target.clone())
            };
            plan(&request, "/registry/pods/a/")
                .map(|plan| (plan.freshness, plan.exact))
                .map_err(|status| status.code)
        };
        assert_eq!(
            at("", VersionMatch::Unset, 0),
            Ok((Freshness::Linearizable, None))
        );
        assert_eq!(at("0", VersionMatch::Unset, 5), Ok((Freshness::Any, None)));
        assert_eq!(
            at("9", VersionMatch::Unset, 0),
            Ok((Freshness::NotOlderThan(9), None))
        );
        assert_eq!(
            at("9", VersionMatch::Unset, 5),
            Ok((Freshness::NotOlderThan(9), Some(9)))
        );
        assert_eq!(
            at("9", VersionMatch::Exact, 0),
            Ok((Freshness::NotOlderThan(9), Some(9)))
        );
        assert_eq!(
            at("9", VersionMatch::NotOlderThan, 5),
            Ok((Freshness::NotOlderThan(9), None))
        );
        assert_eq!(at("0", VersionMatch::Exact, 0), Err(400));
        assert_eq!(at("", VersionMatch::Exact, 0), Err(400));
        assert_eq!(at("x", VersionMatch::Unset, 0), Err(400));
    }
}
