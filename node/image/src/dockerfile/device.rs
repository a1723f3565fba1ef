//! The `--device` flag of `RUN`.

use super::error::ArgumentError;
use super::flags::boolean;

/// A request for CDI devices.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct RunDevice {
    /// `VENDOR/KIND`, `VENDOR/KIND=NAME`, `VENDOR/KIND=*` or a device class.
    pub name: String,
    /// True if the step fails when there is no such device.
    pub required: bool,
}

impl RunDevice {
    pub(super) fn parse(text: &str) -> Result<RunDevice, ArgumentError> {
        let mut device = RunDevice::default();
        let usage = || ArgumentError::invalid_flag_value("device", text, "NAME or NAME,required");
        for field in text.split(',') {
            match field.split_once('=').unwrap_or((field, "")) {
                ("required", value) => device.required = boolean("required", value)?,
                _ if !device.name.is_empty() => return Err(usage()),
                ("name", name) => device.name = name.to_owned(),
                _ => device.name = field.to_owned(),
            }
        }

        if device.name.is_empty() {
            return Err(usage());
        }
        Ok(device)
    }
}
