//! The kinds of the API group `metallb.io`.

use super::RuleSet;
use super::row::{Row, grouped};

pub(crate) const GROUP: &str = "metallb.io";

const fn row(
    kind: &'static str,
    plural: &'static str,
    singular: &'static str,
    storage: &'static str,
    rules: RuleSet,
) -> Row {
    Row {
        version: "v1beta1",
        ..grouped(
            GROUP,
            "io.metallb.v1beta1",
            kind,
            plural,
            singular,
            storage,
            rules,
        )
    }
}

pub static IP_ADDRESS_POOL: Row = row(
    "IPAddressPool",
    "ipaddresspools",
    "ipaddresspool",
    "/registry/metallb.io/ipaddresspools",
    RuleSet::IpAddressPool,
);

pub static L2_ADVERTISEMENT: Row = row(
    "L2Advertisement",
    "l2advertisements",
    "l2advertisement",
    "/registry/metallb.io/l2advertisements",
    RuleSet::L2Advertisement,
);

pub static BGP_ADVERTISEMENT: Row = row(
    "BGPAdvertisement",
    "bgpadvertisements",
    "bgpadvertisement",
    "/registry/metallb.io/bgpadvertisements",
    RuleSet::BgpAdvertisement,
);

pub static BGP_PEER: Row = Row {
    version: "v1beta2",
    ..grouped(
        GROUP,
        "io.metallb.v1beta2",
        "BGPPeer",
        "bgppeers",
        "bgppeer",
        "/registry/metallb.io/bgppeers",
        RuleSet::BgpPeer,
    )
};
