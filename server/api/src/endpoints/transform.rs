//! Response transformations: renders objects and lists in full, as a Table, or as PartialObjectMetadata.
//!
//! Stored bytes are copied to the output without re-encoding. Only the fields needed for table cells are parsed.

use jiff::Timestamp;
use serde_json::{Value, json};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;
use trireme_rules::table::{IncludeObject, Table, write_partial};

use crate::registry::verb::list::Listing;
use crate::request::respond::{Accepted, Shape};
use crate::storage::document::Document;

/// Parses `includeObject`. As in Kubernetes, an unknown value is ignored.
pub(crate) fn include(text: &str) -> IncludeObject {
    IncludeObject::parse(text).unwrap_or_default()
}

pub(crate) fn object(
    shape: Shape,
    kind: &Kind,
    document: &Document,
    include_object: &str,
    now: Timestamp,
) -> Result<Vec<u8>, Status> {
    match shape {
        Shape::Full => Ok(document.to_json()),
        Shape::Table => table_of(kind, document, include(include_object), now, true),
        Shape::Metadata => {
            let mut json = Vec::new();
            write_partial(&mut json, |json| document.write_metadata(json));
            Ok(json)
        }
    }
}

/// Renders one object as a single-row Table.
pub(crate) fn table_of(
    kind: &Kind,
    document: &Document,
    include: IncludeObject,
    now: Timestamp,
    include_columns: bool,
) -> Result<Vec<u8>, Status> {
    let metadata = json!({ "resourceVersion": document.resource_version() });
    let mut table = Table::begin(kind, &metadata, include_columns);
    add_row(&mut table, kind, document, include, now)?;
    Ok(table.end())
}

fn add_row(
    table: &mut Table,
    kind: &Kind,
    document: &Document,
    include: IncludeObject,
    now: Timestamp,
) -> Result<(), Status> {
    let partial = |json: &mut Vec<u8>| write_partial(json, |json| document.write_metadata(json));
    let full = |json: &mut Vec<u8>| document.write_json(json);
    let embedded: Option<&dyn Fn(&mut Vec<u8>)> = match include {
        IncludeObject::None => None,
        IncludeObject::Metadata => Some(&partial),
        IncludeObject::Object => Some(&full),
    };
    let partial_object = document.decode_partial()?;
    table.row(kind, &partial_object, now, embedded);
    Ok(())
}

pub(crate) fn list(
    shape: Shape,
    listing: &Listing,
    include_object: &str,
    now: Timestamp,
) -> Result<Vec<u8>, Status> {
    match shape {
        Shape::Full => Ok(listing.to_json()),
        Shape::Table => {
            let kind = &listing.kind;
            let include = include(include_object);
            let mut table = Table::begin(kind, &listing.metadata(), true);
            for item in &listing.items {
                add_row(&mut table, kind, item, include, now)?;
            }
            Ok(table.end())
        }
        Shape::Metadata => {
            let head = format!(
                "{{\"kind\":\"PartialObjectMetadataList\",\"apiVersion\":\"meta.k8s.io/v1\",\"metadata\":{},\"items\":[",
                listing.metadata()
            );
            let mut json = head.into_bytes();
            for (index, item) in listing.items.iter().enumerate() {
                if index > 0 {
                    json.push(b',');
                }
                write_partial(&mut json, |json| item.write_metadata(json));
            }
            json.extend_from_slice(b"]}");
            Ok(json)
        }
    }
}

/// Converts a Table or metadata response to `meta.k8s.io/v1beta1` if the client requested it.
pub(crate) fn in_version(accepted: Accepted, json: Vec<u8>) -> Vec<u8> {
    if accepted.beta
        && let Ok(mut shaped) = serde_json::from_slice(&json)
    {
        to_v1beta1(&mut shaped);
        return shaped.to_string().into_bytes();
    }
    json
}

/// Changes the `apiVersion` of a Table or PartialObjectMetadata response from `meta.k8s.io/v1` to
/// `meta.k8s.io/v1beta1`. The two versions are otherwise identical.
pub(crate) fn to_v1beta1(shaped: &mut Value) {
    if shaped["apiVersion"] != "meta.k8s.io/v1" {
        return;
    }
    shaped["apiVersion"] = "meta.k8s.io/v1beta1".into();
    for part in ["rows", "items"] {
        let members = shaped.get_mut(part).and_then(Value::as_array_mut);
        for member in members.into_iter().flatten() {
            match member.get_mut("object") {
                Some(embedded) => to_v1beta1(embedded),
                None => to_v1beta1(member),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use trireme_model::kinds::POD;

    use super::*;
    use crate::storage::store::Stored;

    fn stored(text: &str) -> Document {
        let object = json!({
            "metadata": {"name": text, "labels": {"a": "}\\\"{"}, "creationTimestamp": "2026-01-01T00:00:00Z",
                "managedFields": [{"manager": "m", "fieldsV1": {"f:metadata": {"f:labels": {".": {}}}}}]},
            "apiVersion": "v1", "kind": "Pod",
            "spec": {"containers": [{"name": "c", "image": "i"}], "nodeName": "n"},
            "status": {"phase": "Succeeded", "containerStatuses": [{"name": "c", "restartCount": 2, "ready": false}]},
        });
        // Serialize the object as the store does, with `metadata` as the first field.
        let mut raw = format!("{{\"metadata\":{}", object["metadata"]);
        for field in ["apiVersion", "kind", "spec", "status"] {
            raw += &format!(",\"{field}\":{}", object[field]);
        }
        Document::Stored(Stored {
            raw: (raw + "}").into(),
            mod_revision: 42,
        })
    }

    /// Building a response by copying the stored bytes must give the same result as decoding and re-encoding each
    /// object.
    #[test]
    fn spliced_output_matches_decoded_output() {
        let now: Timestamp = "2026-01-02T00:00:00Z".parse().unwrap();
        let items = ["a", "b \" } é", ""].map(stored);
        let values = items
            .iter()
            .map(|document| Document::Value(document.clone().into_value().unwrap()));
        let of = |items: Vec<Document>| Listing {
            kind: POD.clone(),
            revision: 43,
            continue_token: "on".to_owned(),
            remaining: Some(7),
            items,
        };

        let read = of(values.collect());
        let spliced = of(items.to_vec());
        for shape in [Shape::Full, Shape::Table, Shape::Metadata] {
            for include in ["", "None", "Metadata", "Object"] {
                let parsed = |json: Vec<u8>| serde_json::from_slice::<Value>(&json).unwrap();
                let render =
                    |listing: &Listing| parsed(list(shape, listing, include, now).unwrap());
                let expected = render(&read);
                let got = render(&spliced);
                assert_eq!(got, expected, "{shape:?} {include}");
                assert_eq!(got["metadata"]["remainingItemCount"], 7);
                for (read, spliced) in read.items.iter().zip(&spliced.items) {
                    let render =
                        |document| parsed(object(shape, POD, document, include, now).unwrap());
                    assert_eq!(render(spliced), render(read), "{shape:?} {include}");
                }
            }
        }

        let table = list(Shape::Table, &spliced, "", now).unwrap();
        let table: Value = serde_json::from_slice(&table).unwrap();
        let row = &table["rows"][0];
        assert_eq!(row["cells"][0], "a");
        assert_eq!(row["object"]["metadata"]["resourceVersion"], "42");
        assert_eq!(
            row["object"]["metadata"]["managedFields"][0]["manager"],
            "m"
        );
    }
}
