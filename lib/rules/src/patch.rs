//! JSON patch (RFC 6902), JSON merge patch (RFC 7396) and Kubernetes strategic merge patch.
//!
//! Each function takes the current object and a patch, and returns the patched object or the same error status as
//! Kubernetes. The caller must still run the schema check and validation on the result.

pub(crate) mod shape;
mod strategic;
#[cfg(test)]
mod tests;

pub use trireme_model::patch::merge;

use serde_json::{Value, json};
use trireme_model::complexity::{self, MAX_DEPTH};
use trireme_model::kinds::Kind;
use trireme_model::status::Status;

/// Maximum number of operations in a JSON patch, as in Kubernetes. The limit is needed because each operation can copy
/// the whole document.
pub const JSON_PATCH_MAX_OPERATIONS: usize = 10_000;

/// Maximum total size of the values that a JSON patch may copy. Values that the patch moves to a deeper nesting level
/// also count. The limit is needed because each `copy` operation can double the size of the document. Kubernetes has
/// the same limit on copies.
pub const JSON_PATCH_MAX_BYTES: usize = 3 * 1024 * 1024;

/// Maximum total number of list items that a JSON patch may shift. An insertion or removal shifts all the items that
/// follow it. The limit allows a patch with the maximum number of operations, each of which shifts 5,000 items.
pub const JSON_PATCH_MAX_SHIFTS: usize = 50_000_000;

/// Applies a JSON patch.
pub fn json(object: &Value, patch: &Value) -> Result<Value, Status> {
    let count = patch.as_array().map_or(0, Vec::len);
    if count > JSON_PATCH_MAX_OPERATIONS {
        return Err(Status::limit_exceeded(format!(
            "The allowed maximum operations in a JSON patch is {JSON_PATCH_MAX_OPERATIONS}, got {count}"
        )));
    }

    let json_patch::Patch(operations) = serde_json::from_value(patch.clone())
        .map_err(|error| Status::bad_request(format!("error decoding patch: {error}")))?;
    let mut usage = Usage::default();
    let mut patched = object.clone();
    for operation in &operations {
        // Kubernetes treats a missing member as null in `test`. Clients use this to check that an object has no
        // finalizers yet.
        if let json_patch::PatchOperation::Test(test) = operation
            && test.value.is_null()
            && is_missing_member(test.path.as_str(), &patched)
        {
            continue;
        }
        let converted = replace_as_add(operation, &patched);
        let operation = converted.as_ref().unwrap_or(operation);
        usage.add(operation, &patched)?;
        // `patch_unsafe` keeps no undo log. No undo log is needed here, because the patched copy of the document is
        // discarded on failure.
        json_patch::patch_unsafe(&mut patched, std::slice::from_ref(operation))
            .map_err(|error| rejected(&error.to_string()))?;
    }

    if !patched.is_object() {
        return Err(rejected("the patched document is not an object"));
    }
    Ok(patched)
}

/// Counts the bytes that a JSON patch has copied and the list items that it has shifted, so that both can be limited.
#[derive(Default)]
struct Usage {
    copied_bytes: usize,
    shifts: usize,
}

impl Usage {
    /// Checks a JSON patch operation against the limits on copied bytes, shifted list items and nesting depth. Must be
    /// called before the operation is applied to `document`.
    fn add(
        &mut self,
        operation: &json_patch::PatchOperation,
        document: &Value,
    ) -> Result<(), Status> {
        use json_patch::PatchOperation::{Add, Copy, Move, Remove, Replace, Test};
        let path = operation.path().as_str();
        let levels = |path: &str| path.matches('/').count();
        let inserted = match operation {
            Test(_) => return Ok(()),
            Remove(_) => None,
            Add(add) => Some(&add.value),
            Replace(replace) => Some(&replace.value),
            Copy(copy) => self.copy(document, copy.from.as_str())?,
            Move(moved) => {
                let from = moved.from.as_str();
                self.shift(document, from)?;
                match levels(path) > levels(from) {
                    true => self.copy(document, from)?,
                    false => None,
                }
            }
        };

        // Limit the nesting depth. Repeated operations could otherwise nest values so deeply that cloning or dropping
        // the document overflows the stack.
        if inserted.is_some_and(|value| levels(path) + complexity::depth(value) > MAX_DEPTH) {
            return Err(complexity::too_deep(MAX_DEPTH));
        }

        match operation {
            Replace(_) => Ok(()),
            _ => self.shift(document, path),
        }
    }

    /// Returns the value at `from` and counts its size against the copy limit.
    fn copy<'a>(&mut self, document: &'a Value, from: &str) -> Result<Option<&'a Value>, Status> {
        let value = document.pointer(from);
        self.copied_bytes += value.map_or(0, complexity::encoded_bytes);
        if self.copied_bytes > JSON_PATCH_MAX_BYTES {
            return Err(Status::limit_exceeded(format!(
                "the JSON patch copies more than the limit of {JSON_PATCH_MAX_BYTES} bytes"
            )));
        }
        Ok(value)
    }

    fn shift(&mut self, document: &Value, path: &str) -> Result<(), Status> {
        let following = path.rsplit_once('/').and_then(|(list, index)| {
            let index: usize = index.parse().ok()?;
            document.pointer(list)?.as_array()?.len().checked_sub(index)
        });
        self.shifts += following.unwrap_or(0);
        if self.shifts > JSON_PATCH_MAX_SHIFTS {
            return Err(Status::limit_exceeded(format!(
                "the JSON patch shifts more than the limit of {JSON_PATCH_MAX_SHIFTS} list items; replace the list instead"
            )));
        }
        Ok(())
    }
}

/// Converts a `replace` operation on a missing map member into an `add` operation. Kubernetes does the same, in
/// violation of RFC 6902. Clients rely on this behaviour, for example to set annotations on an object that has no
/// annotations.
fn replace_as_add(
    operation: &json_patch::PatchOperation,
    document: &Value,
) -> Option<json_patch::PatchOperation> {
    let json_patch::PatchOperation::Replace(replace) = operation else {
        return None;
    };
    is_missing_member(replace.path.as_str(), document).then(|| {
        json_patch::PatchOperation::Add(json_patch::AddOperation {
            path: replace.path.clone(),
            value: replace.value.clone(),
        })
    })
}

/// Returns true if the JSON pointer `path` names a key that is missing from an existing map in `document`.
fn is_missing_member(path: &str, document: &Value) -> bool {
    let parent = path
        .rsplit_once('/')
        .and_then(|(parent, _)| document.pointer(parent));
    parent.is_some_and(Value::is_object) && document.pointer(path).is_none()
}

/// Applies a strategic merge patch: lists that have a merge key are merged item by item.
pub fn strategic(kind: &Kind, object: &Value, patch: &Value) -> Result<Value, Status> {
    let (Some(object), Some(patch)) = (object.as_object(), patch.as_object()) else {
        return Err(Status::bad_request(
            "error decoding patch: a strategic merge patch must be a JSON object",
        ));
    };
    strategic::merge_map(
        object.clone(),
        patch,
        shape::root(kind),
        &Default::default(),
    )
    .map(Value::Object)
}

/// Returns the error for a well-formed patch that cannot be applied to the object.
fn rejected(cause: &str) -> Status {
    Status::new(
        422,
        "Invalid",
        "the server rejected our request due to an error in our request",
        Some(json!({"causes": [{"field": "patch", "message": cause}]})),
    )
}
