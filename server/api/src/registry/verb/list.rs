//! The list verb: a consistent snapshot of a collection, with pagination.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use trireme_model::Value;
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_state::{RangeError, RangeRequest, Revision};

use super::{Caller, Selection, parse_version};
use crate::conversion;
use crate::registry::{component_status, resource_metrics};
use crate::request::route::Target;
use crate::storage::document::Document;
use crate::storage::store::{Freshness, Stored, prefix_range, range_error};

/// Number of keys read at a time for a list with selectors, so that a large collection is not held in memory at once.
const CHUNK_SIZE: usize = 1000;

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
}

impl ListRequest {
    /// Creates a request that lists the whole collection.
    pub fn of(target: Target) -> ListRequest {
        ListRequest {
            target,
            selection: Selection {
                labels: trireme_model::selector::LabelSelector::everything(),
                fields: trireme_model::selector::FieldSelector::everything(),
            },
            limit: 0,
            limit_bytes: 0,
            continue_token: String::new(),
            resource_version: String::new(),
            version_match: VersionMatch::Unset,
        }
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

#[derive(Debug)]
pub(crate) struct Listing {
    pub kind: Kind,
    pub revision: Revision,
    pub continue_token: String,
    pub remaining: Option<u64>,
    pub items: Vec<Document>,
}

impl Listing {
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
        // Reserve the space up front to avoid repeated reallocation.
        out.reserve(self.items.iter().map(|item| item.json_bytes() + 1).sum());
        for (index, item) in self.items.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            item.write_json(&mut out);
        }
        out.extend_from_slice(b"]}");
        out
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

pub(crate) async fn list(caller: &Caller<'_>, request: &ListRequest) -> Result<Listing, Status> {
    caller
        .authorize("list", &request.target, Some(&request.selection))
        .await?;
    if request.target.kind.is_metrics() {
        return resource_metrics::list(
            &caller.registry.resource_metrics,
            &request.target,
            &request.selection,
        )
        .await;
    }
    if request.target.kind.is_computed() {
        return component_status::list(&caller.registry.store, &request.target, &request.selection)
            .await;
    }
    collect(caller, request).await
}

/// Lists a collection without an authorization check. For use by verbs that have already authorized the request.
pub(crate) async fn collect(caller: &Caller<'_>, request: &ListRequest) -> Result<Listing, Status> {
    let kind = request.target.kind.clone();
    let prefix = kind.prefix(request.target.namespace.as_deref());
    let plan = plan(request, &prefix)?;
    caller.registry.store.ensure_fresh(plan.freshness).await?;

    let (_, end) = prefix_range(&prefix);
    let mut revision = plan.exact;
    let mut start = Bytes::from(plan.start.clone().into_bytes());
    let mut items = Vec::new();
    let mut bytes = 0;
    // The number and total size of all objects read from the store, including those that the selectors filter out.
    let (mut scanned, mut scanned_bytes) = (0, 0);
    let selects_everything = request.selection.is_everything();
    // Compute `remainingItemCount` only for a list without selectors and without a page size limit in bytes. With
    // selectors, counting the remaining matches would require reading the rest of the collection.
    let counted = selects_everything && request.limit_bytes == 0;
    loop {
        let page_remaining = if request.limit == 0 {
            usize::MAX
        } else {
            request.limit - items.len()
        };
        // Without selectors, read exactly one page. The reply reports whether more keys follow.
        let chunk = if selects_everything && request.limit > 0 {
            page_remaining
        } else if selects_everything {
            0
        } else {
            CHUNK_SIZE
        };
        let range = RangeRequest {
            start: start.clone(),
            end: end.clone(),
            revision,
            limit: chunk,
            limit_bytes: request.limit_bytes,
            skip_count: !counted || plan.left.is_some(),
            keys_only: false,
        };
        let reply = caller
            .registry
            .store
            .range(&range)
            .map_err(|error| match error {
                RangeError::Compacted { .. } if !request.continue_token.is_empty() => {
                    expired_token(&plan.start)
                }
                other => range_error(other),
            })?;
        let at = *revision.get_or_insert(reply.revision);
        let mut last_key = None;
        let mut full = false;
        let count = reply.kvs.len();
        let mut read = 0;
        // Convert the whole chunk at once, so that a conversion webhook is called in batches.
        let mut converted = Vec::new().into_iter();
        if conversion::is_needed(&kind) {
            let stored: Vec<Stored> = reply.kvs.iter().map(Stored::new).collect();
            let values = conversion::values(&caller.registry.egress, &kind, &stored).await?;
            converted = values.into_iter();
        }
        for kv in &reply.kvs {
            read += 1;
            last_key = Some(kv.key.clone());
            let stored = Stored::new(kv);
            let size = stored.raw.len();
            scanned += 1;
            scanned_bytes += size as u64;
            let document = if let Some(value) = converted.next() {
                if !request.selection.matches(&kind, &value) {
                    continue;
                }
                Document::Value(value)
            } else {
                let document = Document::of(&kind, stored)?;
                if !selects_everything {
                    let partial_object = document.decode_partial()?;
                    if !request.selection.matches(&kind, &partial_object) {
                        continue;
                    }
                }
                document
            };
            items.push(document);
            bytes += size;
            if request.limit > 0 && items.len() >= request.limit
                || request.limit_bytes > 0 && bytes >= request.limit_bytes
            {
                full = true;
                break;
            }
        }
        let more = reply.more || read < count;
        if more
            && !full
            && let Some(last_key) = &last_key
        {
            start = next_key(last_key);
            continue;
        }
        let mut listing = Listing {
            kind,
            revision: at,
            continue_token: String::new(),
            remaining: None,
            items,
        };
        if more && let Some(last_key) = &last_key {
            let left = plan.left.map(|left| left.saturating_sub(scanned));
            listing.remaining = counted.then(|| left.unwrap_or(reply.remaining));
            let next = next_key(last_key);
            let next = String::from_utf8_lossy(&next);
            listing.continue_token = Continue::encode(at, &next, listing.remaining);
        }
        // Record the collection's size. API Priority and Fairness uses it to estimate the seats for the next list
        // request.
        if request.continue_token.is_empty() && (!more || listing.remaining.is_some()) {
            let all = scanned + listing.remaining.unwrap_or_default();
            let all_bytes = scanned_bytes * all / scanned.max(1);
            caller
                .registry
                .work_estimator
                .record_size(&prefix, all, all_bytes);
        }
        return Ok(listing);
    }
}

/// Returns the smallest key greater than `key`.
fn next_key(key: &Bytes) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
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
