//! The formats of the Container Network Interface (CNI) 1.1, and of Multus's annotations.

mod config;
mod result;
mod selection;
#[cfg(test)]
mod tests;

pub use config::{ConfigError, Network, Object, Plugin};
pub use result::{AddResult, STATUS_ANNOTATION};
pub use selection::{
    RESOURCE_ANNOTATION, Selection, SelectionError, primary_capabilities, selections,
};
