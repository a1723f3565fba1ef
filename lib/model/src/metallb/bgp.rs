//! MetalLB's `BGPPeer` and `BGPAdvertisement`. Parsing an object also validates it.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trireme_secret::Secret;

use super::L2Advertisement;
use crate::json::items;
use crate::status::FieldError;
use crate::typed::Typed;

const UNSUPPORTED: [&str; 7] = [
    "passwordSecret",
    "bfdProfile",
    "dynamicASN",
    "interface",
    "vrf",
    "enableGracefulRestart",
    "dualStackAddressFamily",
];
/// The kernel's limit for a TCP MD5 key.
const MAX_PASSWORD_BYTES: usize = 80;
/// More communities might not fit into a BGP message.
pub const MAX_COMMUNITIES: usize = 63;
/// The hold time that RFC 4271 suggests.
const DEFAULT_HOLD_TIME: Duration = Duration::from_secs(90);
/// An OPEN message has two bytes for the hold time.
const MAX_TIMER_S: i64 = 65_535;
const DEFAULT_CONNECT_TIME: Duration = Duration::from_secs(2);

type Parsed<T> = Result<T, Box<FieldError>>;

/// The settings of a BGP session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Peer {
    pub name: String,
    pub address: SocketAddrV4,
    pub local_asn: u32,
    pub peer_asn: u32,
    pub source: Option<Ipv4Addr>,
    pub router_id: Option<Ipv4Addr>,
    pub hold_time: Duration,
    pub keepalive_time: Duration,
    pub connect_time: Duration,
    #[serde(with = "trireme_secret::exposed")]
    pub password: Secret,
    pub is_multihop: bool,
}

/// The path attributes in which routes differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub local_pref: Option<u32>,
    /// Communities in wire format: 4 bytes, or 12 bytes for a large community.
    pub communities: BTreeSet<Vec<u8>>,
    /// Makes routers prefer the routes of other nodes, with a longer AS path or the lowest local preference.
    pub is_last_resort: bool,
}

pub struct Advertisement {
    /// The selection of pools and nodes, which has the same fields in both kinds of advertisement.
    pub scope: L2Advertisement,
    pub peers: Vec<String>,
    pub prefix_length: u8,
    pub attributes: Attributes,
}

struct Spec<'a>(&'a Value);

impl Spec<'_> {
    fn invalid(&self, field: &str, detail: &str) -> Box<FieldError> {
        FieldError::invalid(format!("spec.{field}"), self.0[field].clone(), detail).into()
    }

    /// Parses a field, unless it is absent or has Go's zero value.
    fn optional<T>(
        &self,
        field: &str,
        detail: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Parsed<Option<T>> {
        let is_unset = [
            Value::Null,
            json!(""),
            json!("0s"),
            json!(0),
            json!(false),
            json!({}),
        ]
        .contains(&self.0[field]);
        (!is_unset)
            .then(|| parse(&self.0[field]).ok_or_else(|| self.invalid(field, detail)))
            .transpose()
    }

    fn number(&self, field: &str, max: u32) -> Parsed<Option<u32>> {
        self.optional(field, &format!("must be between 1 and {max}"), |value| {
            u32::try_from(value.as_u64()?)
                .ok()
                .filter(|number| *number <= max)
        })
    }

    fn address(&self, field: &str) -> Parsed<Option<Ipv4Addr>> {
        self.optional(field, "must be an IPv4 address", |value| {
            value.as_str()?.parse().ok()
        })
    }

    fn duration(&self, field: &str, seconds: RangeInclusive<i64>) -> Parsed<Option<Duration>> {
        let detail = format!(
            "must be a duration between {}s and {}s",
            seconds.start(),
            seconds.end()
        );
        let parsed = self.optional(field, &detail, |value| {
            value
                .as_str()?
                .parse::<jiff::SignedDuration>()
                .ok()
                .filter(|duration| seconds.contains(&duration.as_secs()))
        })?;
        Ok(parsed.map(jiff::SignedDuration::unsigned_abs))
    }
}

impl Peer {
    pub fn parse(object: &Value) -> Parsed<Peer> {
        let spec = Spec(&object["spec"]);
        for field in UNSUPPORTED {
            spec.optional(
                field,
                "is not supported by the built-in load balancer",
                |_| None::<()>,
            )?;
        }

        let password = spec.0["password"].as_str().unwrap_or_default().to_owned();
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(FieldError::invalid(
                "spec.password",
                json!("(hidden)"),
                format!("must be at most {MAX_PASSWORD_BYTES} bytes"),
            )
            .into());
        }

        let asn = |field| {
            spec.number(field, u32::MAX)?
                .ok_or_else(|| spec.invalid(field, "is required"))
        };
        let local_asn = asn("myASN")?;
        let peer_asn = asn("peerASN")?;
        let address = spec
            .address("peerAddress")?
            .ok_or_else(|| spec.invalid("peerAddress", "is required"))?;

        // As in MetalLB, each of the two timers defaults to a ratio of the other.
        let keepalive_time = spec.duration("keepaliveTime", 1..=MAX_TIMER_S)?;
        let hold_time = spec
            .duration("holdTime", 3..=MAX_TIMER_S)?
            .or(keepalive_time.map(|keepalive_time| keepalive_time * 3))
            .unwrap_or(DEFAULT_HOLD_TIME)
            .min(Duration::from_secs(MAX_TIMER_S as u64));
        let connect_time = spec.duration("connectTime", 1..=MAX_TIMER_S)?;
        Ok(Peer {
            name: crate::meta::name(object).to_owned(),
            address: SocketAddrV4::new(
                address,
                spec.number("peerPort", u16::MAX.into())?.unwrap_or(179) as u16,
            ),
            local_asn,
            peer_asn,
            password: password.into(),
            source: spec.address("sourceAddress")?,
            router_id: spec.address("routerID")?,
            hold_time,
            keepalive_time: keepalive_time.unwrap_or(hold_time / 3),
            connect_time: connect_time.unwrap_or(DEFAULT_CONNECT_TIME),
            is_multihop: spec.0["ebgpMultiHop"] == true || local_asn == peer_asn,
        })
    }
}

fn community(text: &Value) -> Option<Vec<u8>> {
    let short = |part: &str| part.parse().map(u16::to_be_bytes).ok();
    let long = |part: &str| part.parse().map(u32::to_be_bytes).ok();
    match text.as_str()?.split(':').collect::<Vec<_>>()[..] {
        [asn, value] => Some([short(asn)?, short(value)?].concat()),
        ["large", asn, first, second] => Some([long(asn)?, long(first)?, long(second)?].concat()),
        _ => None,
    }
}

impl Advertisement {
    pub fn parse(object: &Value) -> Parsed<Advertisement> {
        let spec = Spec(&object["spec"]);
        let detail = format!(
            "must be at most {MAX_COMMUNITIES} communities of the form 65535:65282 or large:1:2:3"
        );
        let communities = spec.optional("communities", &detail, |list| {
            Some(items(list))
                .filter(|communities| communities.len() <= MAX_COMMUNITIES)?
                .iter()
                .map(community)
                .collect()
        })?;
        Ok(Advertisement {
            scope: L2Advertisement::read(object.clone())
                .map_err(|error| spec.invalid("ipAddressPools", &error.to_string()))?,
            peers: items(&spec.0["peers"])
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            prefix_length: spec.number("aggregationLength", 32)?.unwrap_or(32) as u8,
            attributes: Attributes {
                local_pref: spec.number("localPref", u32::MAX)?,
                communities: communities.unwrap_or_default(),
                is_last_resort: false,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_field() {
        let valid = json!({"spec": {"myASN": 1, "peerASN": 2, "peerAddress": "192.0.2.1", "holdTime": "1m30s", "passwordSecret": {}}});
        assert!(Peer::parse(&valid).is_ok());
        let invalid = json!({"myASN": 0, "peerASN": 1u64 << 32, "peerAddress": "fd00::1", "holdTime": "2s", "vrf": "a", "communities": ["alias"], "aggregationLength": 33});
        for (field, value) in invalid.as_object().unwrap() {
            let mut object = valid.clone();
            object["spec"][field] = value.clone();
            let error = Peer::parse(&object)
                .err()
                .or(Advertisement::parse(&object).err());
            assert!(
                format!("{error:?}").contains(&format!("spec.{field}")),
                "{field}"
            );
        }
    }
}
