//! Caching of the values that `trireme-rules` derives from kinds.

use std::any::Any;
use std::sync::OnceLock;

/// A lazily computed value whose type is defined in a crate that depends on this one, such as a compiled schema. The
/// value is dropped with the kind that it describes.
#[derive(Default)]
pub struct Memo(OnceLock<Box<dyn Any + Send + Sync>>);

impl Memo {
    /// Returns the value, and calls `compute` first if there is none yet.
    ///
    /// # Panics
    ///
    /// Panics if an earlier call stored a value of another type. Each memo must be accessed from only one function.
    pub fn get_or_init<T: Any + Send + Sync>(&self, compute: impl FnOnce() -> T) -> &T {
        let value = self.0.get_or_init(|| Box::new(compute()));
        value.downcast_ref().expect("a memo has only one type")
    }
}
