//! NetworkChaos: translates the action into a Linux queueing discipline (qdisc).

use serde::{Deserialize, Serialize};

use crate::field::{Field, FieldResult, Quantity};

/// The largest size or count that tc(8) accepts.
const MAX_TC_INTEGER: u64 = u32::MAX as u64;

/// The fault of a NetworkChaos for one pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NetworkFault {
    /// The qdisc for the affected outgoing packets, as arguments of tc(8). `None` is a partition, which drops them.
    pub qdisc: Option<String>,
    /// The destinations of the affected outgoing packets, in the syntax of [`split_peer`](crate::split_peer).
    pub egress: Vec<String>,
    /// The sources of the affected incoming packets, in the same syntax. Only a partition affects incoming packets.
    pub ingress: Vec<String>,
}

impl NetworkFault {
    /// Parses the action. The result has no peers yet, because they depend on the chosen pods.
    pub(crate) fn parse(spec: &Field) -> FieldResult<NetworkFault> {
        for name in ["device", "targetDevice"] {
            let device = spec.get(name);
            let exists = matches!(device.text(), "" | "eth0");
            device.ensure(exists, "pods have only the device eth0")?;
        }

        Ok(NetworkFault {
            qdisc: parse_qdisc(spec)?,
            ..NetworkFault::default()
        })
    }

    pub(crate) fn is_partition(&self) -> bool {
        self.qdisc.is_none()
    }

    pub(crate) fn has_peers(&self) -> bool {
        !self.egress.is_empty() || !self.ingress.is_empty()
    }
}

/// Returns the qdisc for the spec's action, or `None` for a partition.
fn parse_qdisc(spec: &Field) -> FieldResult<Option<String>> {
    let action = spec.get("action");
    let qdisc = match action.text() {
        "partition" => return Ok(None),
        "bandwidth" => token_bucket_qdisc(&spec.get("bandwidth"))?,
        "netem" => netem_qdisc(spec)?,
        name @ ("delay" | "loss" | "duplicate" | "corrupt") => {
            spec.get(name).require("the action needs this field")?;
            netem_qdisc(spec)?
        }
        _ => {
            return Err(action.error(
                "supported actions: netem, delay, loss, duplicate, corrupt, partition, bandwidth",
            ));
        }
    };
    Ok(Some(qdisc))
}

/// Returns the arguments of tc-netem(8) for all impairments that the spec sets.
fn netem_qdisc(spec: &Field) -> FieldResult<String> {
    let mut options = Vec::new();

    let delay = spec.get("delay");
    if delay.is_set() {
        options.push(delay_option(&delay)?);
    }

    options.extend(probability_options(&delay, "reorder")?);
    for name in ["loss", "duplicate", "corrupt"] {
        options.extend(probability_options(spec, name)?);
    }

    let rate = spec.get("rate");
    if rate.is_set() {
        options.push(rate_option(&rate.get("rate"))?);
    }

    spec.get("action").ensure(
        !options.is_empty(),
        "needs at least one of delay, loss, duplicate, corrupt and rate",
    )?;
    Ok(format!("netem {}", options.join(" ")))
}

fn delay_option(delay: &Field) -> FieldResult<String> {
    let latency = delay.get("latency").duration()?.unwrap_or_default();
    let jitter = delay.get("jitter").duration()?.unwrap_or_default();
    let correlation = percentage(&delay.get("correlation"))?;
    Ok(format!(
        "delay {}us {}us {correlation}",
        latency.as_micros(),
        jitter.as_micros()
    ))
}

/// Returns the netem options for an impairment that affects a percentage of the packets, such as `loss`.
///
/// Chaos Mesh repeats the impairment's name for its probability, as in `loss: {loss: "25", correlation: "10"}`.
fn probability_options(parent: &Field, name: &str) -> FieldResult<Vec<String>> {
    let impairment = parent.get(name);
    if !impairment.is_set() {
        return Ok(Vec::new());
    }

    let probability = percentage(&impairment.get(name))?;
    let correlation = percentage(&impairment.get("correlation"))?;
    let mut options = vec![format!("{name} {probability} {correlation}")];

    if let Some(gap) = impairment.get("gap").optional_integer(0..=MAX_TC_INTEGER)? {
        options.push(format!("gap {gap}"));
    }
    Ok(options)
}

/// Returns the arguments of tc-tbf(8).
fn token_bucket_qdisc(bandwidth: &Field) -> FieldResult<String> {
    let positive = |name| bandwidth.get(name).integer(1..=MAX_TC_INTEGER);

    let rate = rate_option(&bandwidth.get("rate"))?;
    let burst = positive("buffer")?;
    let limit = positive("limit")?;
    let mut qdisc = format!("tbf {rate} burst {burst} limit {limit}");

    if bandwidth.get("peakrate").is_set() || bandwidth.get("minburst").is_set() {
        let peak_rate = positive("peakrate")?;
        let min_burst = positive("minburst")?;
        qdisc += &format!(" peakrate {peak_rate} mtu {min_burst}");
    }
    Ok(qdisc)
}

/// Formats a number from 0 to 100 as a percentage for tc(8). A field that is not set is 0%.
fn percentage(field: &Field) -> FieldResult<String> {
    if !field.is_set() {
        return Ok("0%".to_owned());
    }

    match field.quantity() {
        Some(Quantity { number, unit }) if unit.is_empty() && number <= 100.0 => {
            Ok(format!("{number}%"))
        }
        _ => Err(field.error("must be a number from 0 to 100")),
    }
}

fn rate_option(field: &Field) -> FieldResult<String> {
    match field.quantity() {
        Some(Quantity { number, unit }) if number > 0.0 && is_rate_unit(&unit) => {
            Ok(format!("rate {number}{unit}"))
        }
        _ => Err(field.error("must be a rate such as 1mbit or 100kbps")),
    }
}

fn is_rate_unit(unit: &str) -> bool {
    let without_prefix = unit.strip_prefix(['k', 'm', 'g', 't']).unwrap_or(unit);
    matches!(without_prefix, "bit" | "bps")
}
