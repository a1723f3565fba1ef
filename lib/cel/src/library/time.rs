//! CEL functions for timestamps and durations.

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use trireme_formats::time;

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

const SECOND: i64 = 1_000_000_000;

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let conversion_error = || {
        let target_type = &call.name;
        EvalError::Error(format!(
            "type conversion error from 'string' to 'google.protobuf.{}'",
            if target_type == "duration" {
                "Duration"
            } else {
                "Timestamp"
            }
        ))
    };
    match (call.name.as_str(), values.as_slice()) {
        ("duration", [Value::Duration(nanos) | Value::Int(nanos)]) => Ok(Value::Duration(*nanos)),
        ("duration", [Value::String(text)]) => {
            let parsed = time::go_duration(text).map(Value::Duration);
            parsed.ok_or_else(conversion_error)
        }
        ("timestamp", [Value::Timestamp(time)]) => Ok(Value::Timestamp(*time)),
        ("timestamp", [Value::Int(seconds)]) => {
            let parsed = Timestamp::from_second(*seconds).map(Value::Timestamp);
            parsed.map_err(|_| EvalError::error("timestamp overflow"))
        }
        ("timestamp", [Value::String(text)]) => {
            // The CEL function `timestamp()` requires a time zone, so check for it here. `time::date_time` also accepts
            // a timestamp without a time zone, because OpenAPI format validation uses the same parser and allows such
            // timestamps.
            let zoned = text.ends_with(['Z', 'z']) || text.rfind(['+', '-']) > text.find('T');
            let parsed = time::date_time(text).filter(|_| zoned);
            parsed.map(Value::Timestamp).ok_or_else(conversion_error)
        }
        (part, [Value::Duration(nanos)]) => match part {
            "getHours" => Ok(Value::Int(nanos / (3600 * SECOND))),
            "getMinutes" => Ok(Value::Int(nanos / (60 * SECOND))),
            "getSeconds" => Ok(Value::Int(nanos / SECOND)),
            "getMilliseconds" => Ok(Value::Int(nanos / 1_000_000)),
            _ => no_such_overload(call, &values),
        },
        (part, [Value::Timestamp(time)]) => timestamp_field(part, *time, TimeZone::UTC),
        (part, [Value::Timestamp(time), Value::String(name)]) => {
            let zone = zone(name)
                .ok_or_else(|| EvalError::Error(format!("unknown time zone {}", &**name)))?;
            timestamp_field(part, *time, zone)
        }
        _ => no_such_overload(call, &values),
    }
}

/// Parses a time zone name or a UTC offset such as `-08:30`.
fn zone(name: &str) -> Option<TimeZone> {
    let Some((hours, minutes)) = name.split_once(':') else {
        return time::zone(name);
    };
    let negative = name.starts_with('-');
    let hours: i32 = hours.parse().ok()?;
    let minutes: i32 = minutes.parse().ok()?;
    let minutes = if negative { -minutes } else { minutes };
    let seconds = hours
        .checked_mul(3600)?
        .checked_add(minutes.checked_mul(60)?)?;
    Some(TimeZone::fixed(Offset::from_seconds(seconds).ok()?))
}

fn timestamp_field<'a>(part: &str, time: Timestamp, zone: TimeZone) -> EvalResult<'a> {
    let time = time.to_zoned(zone);
    Ok(Value::Int(match part {
        "getFullYear" => i64::from(time.year()),
        "getMonth" => i64::from(time.month()) - 1,
        "getDayOfYear" => i64::from(time.day_of_year()) - 1,
        "getDayOfMonth" => i64::from(time.day()) - 1,
        "getDate" => i64::from(time.day()),
        "getDayOfWeek" => i64::from(time.weekday().to_sunday_zero_offset()),
        "getHours" => i64::from(time.hour()),
        "getMinutes" => i64::from(time.minute()),
        "getSeconds" => i64::from(time.second()),
        _ => i64::from(time.millisecond()),
    }))
}
