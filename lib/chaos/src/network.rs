//! NetworkChaos: what happens to packets, and which packets of each pod are affected.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::field::{Field, Parsed};
use crate::selector::Selector;

/// A node resolves the host names one after another.
const MAX_EXTERNAL_TARGETS: usize = 64;
const EVERY_PEER: [&str; 2] = ["0.0.0.0/0", "::/0"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NetworkFault {
    /// The queueing discipline for outgoing packets, as arguments of tc(8). `None` drops the packets.
    pub qdisc: Option<String>,
    /// The peers of the affected packets: see [`split_peer`].
    pub egress: Vec<String>,
    pub ingress: Vec<String>,
}

impl NetworkFault {
    pub(crate) fn parse(spec: &Field) -> Parsed<NetworkFault> {
        for device in ["device", "targetDevice"].map(|it| spec.get(it)) {
            device.ensure(
                matches!(device.text(), "" | "eth0"),
                "pods have only the device eth0",
            )?;
        }
        let action = spec.get("action");
        let qdisc = match action.text() {
            "partition" => None,
            "bandwidth" => Some(token_bucket(&spec.get("bandwidth"))?),
            "netem" => Some(netem(spec)?),
            name @ ("delay" | "loss" | "duplicate" | "corrupt") => {
                spec.get(name)
                    .ensure(spec.get(name).is_set(), "the action needs this field")?;
                Some(netem(spec)?)
            }
            _ => return Err(action.invalid(
                "supported actions: netem, delay, loss, duplicate, corrupt, partition, bandwidth",
            )),
        };
        Ok(NetworkFault {
            qdisc,
            ..NetworkFault::default()
        })
    }
}

fn percent(field: &Field) -> Parsed<String> {
    match field.with_unit() {
        None if !field.is_set() => Ok("0%".into()),
        Some((number, unit)) if unit.is_empty() && number <= 100.0 => Ok(format!("{number}%")),
        _ => Err(field.invalid("must be a number from 0 to 100")),
    }
}

fn rate(field: &Field) -> Parsed<String> {
    let is_unit = |unit: &str| {
        matches!(
            unit.strip_prefix(['k', 'm', 'g', 't']).unwrap_or(unit),
            "bit" | "bps"
        )
    };
    match field.with_unit() {
        Some((number, unit)) if number > 0.0 && is_unit(&unit) => {
            Ok(format!("rate {number}{unit}"))
        }
        _ => Err(field.invalid("must be a rate such as 1mbit or 100kbps")),
    }
}

fn netem(spec: &Field) -> Parsed<String> {
    let delay = spec.get("delay");
    let mut options = Vec::new();
    if delay.is_set() {
        let [latency, jitter] =
            ["latency", "jitter"].map(|it| delay.get(it).duration(Duration::ZERO));
        options.push(format!(
            "delay {}us {}us {}",
            latency?.as_micros(),
            jitter?.as_micros(),
            percent(&delay.get("correlation"))?
        ));
    }

    for (parent, name) in [
        (&delay, "reorder"),
        (spec, "loss"),
        (spec, "duplicate"),
        (spec, "corrupt"),
    ] {
        let part = parent.get(name);
        if part.is_set() {
            options.push(format!(
                "{name} {} {}",
                percent(&part.get(name))?,
                percent(&part.get("correlation"))?
            ));
        }
        if part.get("gap").is_set() {
            options.push(format!(
                "gap {}",
                part.get("gap").integer(0..=u32::MAX.into(), 0)?
            ));
        }
    }

    if spec.get("rate").is_set() {
        options.push(rate(&spec.get("rate").get("rate"))?);
    }
    spec.get("action").ensure(
        !options.is_empty(),
        "needs at least one of delay, loss, duplicate, corrupt and rate",
    )?;
    Ok(format!("netem {}", options.join(" ")))
}

fn token_bucket(bandwidth: &Field) -> Parsed<String> {
    let size = |name| bandwidth.get(name).integer(1..=u32::MAX.into(), 0);
    let mut qdisc = format!(
        "tbf {} burst {} limit {}",
        rate(&bandwidth.get("rate"))?,
        size("buffer")?,
        size("limit")?
    );
    if bandwidth.get("peakrate").is_set() || bandwidth.get("minburst").is_set() {
        qdisc += &format!(" peakrate {} mtu {}", size("peakrate")?, size("minburst")?);
    }
    Ok(qdisc)
}

/// The peers and the direction of the affected packets.
pub(crate) struct Scope {
    pub target: Option<Selector>,
    external: Vec<String>,
    to: bool,
    from: bool,
}

/// Splits `HOST[/PREFIX][:PORT]`. An IPv6 address with a port is in brackets. Returns `None` if the text is invalid.
pub fn split_peer(text: &str) -> Option<(&str, Option<u8>, Option<u16>)> {
    let (rest, port) = match text.rsplit_once(':') {
        Some((rest, port)) if !rest.contains(':') || rest.ends_with(']') => {
            (rest.trim_matches(['[', ']']), Some(port.parse().ok()?))
        }
        _ => (text, None),
    };
    let (host, prefix) = match rest.split_once('/') {
        Some((host, prefix)) => (host, Some(prefix.parse().ok()?)),
        None => (rest, None),
    };
    let is_valid = match host.parse::<IpAddr>() {
        Ok(address) => prefix <= Some(if address.is_ipv4() { 32 } else { 128 }),
        Err(_) => {
            prefix.is_none()
                && trireme_formats::name::subdomain(&host.to_ascii_lowercase()).is_empty()
        }
    };
    is_valid.then_some((host, prefix, port))
}

fn addresses(pods: &[&Value]) -> Vec<String> {
    let all = pods
        .iter()
        .filter_map(|it| it["status"]["podIPs"].as_array())
        .flatten();
    all.filter_map(|it| Some(it["ip"].as_str()?.to_owned()))
        .collect()
}

impl Scope {
    pub fn parse(spec: &Field, namespace: &str) -> Parsed<Scope> {
        let [target, external, direction] =
            ["target", "externalTargets", "direction"].map(|it| spec.get(it));
        let mut scope = Scope {
            target: target
                .is_set()
                .then(|| Selector::parse(&target, namespace))
                .transpose()?,
            external: external.read()?,
            to: direction.text() != "from",
            from: matches!(direction.text(), "from" | "both"),
        };
        let is_valid = scope.external.len() <= MAX_EXTERNAL_TARGETS
            && scope.external.iter().all(|it| split_peer(it).is_some());
        external.ensure(
            is_valid,
            &format!("must be at most {MAX_EXTERNAL_TARGETS} addresses, CIDRs or host names, each with an optional port"),
        )?;
        if !target.is_set() && !external.is_set() {
            scope.external = EVERY_PEER.map(String::from).into();
        }
        let has_sender =
            !scope.from || scope.external.is_empty() || spec.get("action").text() == "partition";
        direction.ensure(has_sender, "only outgoing packets can be shaped, so this direction needs target and excludes externalTargets")?;
        Ok(scope)
    }

    /// Returns the fault for the pods of `spec.selector`, and the fault for those of `spec.target`. A partition applies
    /// at both ends, because the sender does not see the address of a pod behind a Service.
    pub fn sides(
        &self,
        fault: &NetworkFault,
        sources: &[&Value],
        targets: &[&Value],
    ) -> [NetworkFault; 2] {
        let side = |peers: Vec<String>, egress: bool, ingress: bool| NetworkFault {
            qdisc: fault.qdisc.clone(),
            egress: if egress { peers.clone() } else { Vec::new() },
            ingress: if ingress && fault.qdisc.is_none() {
                peers
            } else {
                Vec::new()
            },
        };
        [
            side(
                [addresses(targets), self.external.clone()].concat(),
                self.to,
                self.from,
            ),
            side(addresses(sources), self.from, self.to),
        ]
    }
}
