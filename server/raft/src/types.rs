//! The values that a replica exchanges with its caller: settings, members, status, alarms, measurements and errors.

pub mod alarm;
pub mod damage;
pub mod error;
pub mod measurements;
pub mod member;
pub mod release;
pub mod status;
pub mod timing;
