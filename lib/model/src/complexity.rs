//! Limits on the structure of an API object, such as its nesting depth. They are checked before any processing whose
//! cost depends on that structure.
//!
//! The limit on request size does not bound the processing cost, for two reasons. First, schema pruning, validation and
//! `managedFields` tracking build a field path for each value. Second, defaulting and validation add data for each list
//! item.

use serde_json::Value;

use crate::status::Status;

/// Maximum nesting depth of a request body or a patched object, which is `serde_json`'s limit.
pub const MAX_DEPTH: usize = trireme_yaml::MAX_DEPTH;

/// Maximum nesting depth of a stored object, including its `managedFields`. The remaining levels up to [`MAX_DEPTH`]
/// are reserved for the lists, tables, watch events and admission reviews that wrap the object.
pub const MAX_STORED_DEPTH: usize = 120;

/// Maximum number of JSON objects that appear as list items anywhere in one API object. Each such item costs memory: it
/// gets defaults, a `managedFields` entry and possibly several validation errors. Ordinary objects stay below the
/// limit. Even an object of the maximum stored size reaches it only if its list items average 15 bytes or less.
pub const MAX_LIST_OBJECTS: usize = 100_000;

/// Maximum total length of the field paths of all values in one object, such as `spec.containers[0].name`. For
/// comparison, the total for a CRD of 1.5 MiB is about 15 MiB.
pub const MAX_PATH_BYTES: usize = 128 * 1024 * 1024;

/// Checks a decoded request body or a patched object against the limits on depth, list items and path length.
pub fn check(value: &Value) -> Result<(), Status> {
    Totals::default().add(value, 0, 0)
}

#[derive(Default)]
struct Totals {
    list_objects: usize,
    path_bytes: usize,
}

impl Totals {
    fn add(&mut self, value: &Value, depth: usize, path_bytes: usize) -> Result<(), Status> {
        self.path_bytes += path_bytes;
        if self.path_bytes > MAX_PATH_BYTES {
            return Err(Status::limit_exceeded(format!(
                "the object has too many values below long field names: the sum of the lengths of its field paths \
                 exceeds the limit of {MAX_PATH_BYTES} bytes"
            )));
        }
        match value {
            Value::Object(_) | Value::Array(_) if depth == MAX_DEPTH => Err(too_deep(MAX_DEPTH)),
            Value::Object(map) => map.iter().try_for_each(|(name, value)| {
                self.add(value, depth + 1, path_bytes + 1 + name.len())
            }),
            Value::Array(items) => {
                self.list_objects += items.iter().filter(|item| item.is_object()).count();
                if self.list_objects > MAX_LIST_OBJECTS {
                    return Err(Status::limit_exceeded(format!(
                        "the object's lists contain more than the limit of {MAX_LIST_OBJECTS} objects"
                    )));
                }
                let mut items = items.iter();
                items.try_for_each(|item| self.add(item, depth + 1, path_bytes + "[0]".len()))
            }
            _ => Ok(()),
        }
    }
}

/// Checks that an object is shallow enough to be decoded again after it is stored. An object that an earlier release
/// stored with more than [`MAX_STORED_DEPTH`] levels can be updated if its depth does not increase.
pub fn check_stored_depth(new: &Value, old: Option<&Value>) -> Result<(), Status> {
    let levels = depth(new);
    if levels <= MAX_STORED_DEPTH || old.is_some_and(|old| levels <= depth(old)) {
        return Ok(());
    }
    Err(Status::bad_request(format!(
        "the object's nesting, including metadata.managedFields, exceeds the limit of {MAX_STORED_DEPTH} levels"
    )))
}

pub fn too_deep(limit: usize) -> Status {
    Status::bad_request(format!(
        "the object's nesting exceeds the limit of {limit} levels"
    ))
}

/// Returns the nesting depth, which is 0 for a scalar.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Object(map) => 1 + map.values().map(depth).max().unwrap_or(0),
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Returns the length in bytes of a value's JSON encoding.
pub fn encoded_bytes(value: &Value) -> usize {
    struct Count(usize);
    impl std::io::Write for Count {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let mut count = Count(0);
    // Ignore the result: the byte-counting writer never fails, and a JSON `Value` always serializes.
    let _ = serde_json::to_writer(&mut count, value);
    count.0
}
