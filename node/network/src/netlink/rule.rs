//! Policy routing rules (`ip rule`).

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::{Netlink, ROUTE_PROTOCOL, tolerate};
use crate::{Address, Cidr, NetworkError};

/// Priority of Trireme's routing rules. They are evaluated after the rule for the local table (priority 0). They are
/// evaluated before the source-based routing rules that administrators and VPNs add, whose priorities commonly start
/// at 100.
const PRIORITY: u32 = 84;

/// Errors that indicate that there is no rule to delete: no rule matches, or the kernel does not support policy routing
/// or the IP family.
const NO_RULE: [i32; 3] = [libc::ENOENT, libc::EOPNOTSUPP, libc::EAFNOSUPPORT];

impl Netlink {
    /// Adds the rule `from SOURCE fwmark MARK/MARK lookup TABLE`. Succeeds if it exists already.
    pub fn add_rule<A: Address>(
        &mut self,
        source: Cidr<A>,
        mark: u32,
        table: u8,
    ) -> Result<(), NetworkError> {
        let mut message = rule_message::<A>(table);
        message.header.src_len = source.prefix();
        message.attributes.extend([
            RuleAttribute::Source(source.network().into()),
            RuleAttribute::FwMark(mark),
            RuleAttribute::FwMask(mark),
        ]);
        let added = self.change(
            format!("add the routing rule from {source} to table {table}"),
            RouteNetlinkMessage::NewRule(message),
            NLM_F_CREATE | NLM_F_EXCL,
        );
        tolerate(added, &[libc::EEXIST])
    }

    /// Adds the rule `from SOURCE fwmark 0/MARK lookup TABLE`. Succeeds if it exists already, and does nothing on a kernel
    /// without policy routing.
    pub fn add_unmarked_rule<A: Address>(
        &mut self,
        source: Cidr<A>,
        mark: u32,
        table: u8,
    ) -> Result<(), NetworkError> {
        let mut message = rule_message::<A>(table);
        message.header.src_len = source.prefix();
        message.attributes.extend([
            RuleAttribute::Source(source.network().into()),
            RuleAttribute::FwMark(0),
            RuleAttribute::FwMask(mark),
        ]);
        let added = self.change(
            format!("add the routing rule from {source} to table {table}"),
            RouteNetlinkMessage::NewRule(message),
            NLM_F_CREATE | NLM_F_EXCL,
        );
        tolerate(added, &[libc::EEXIST, libc::EOPNOTSUPP, libc::EAFNOSUPPORT])
    }

    /// Adds the rule `from SUBNET to SUBNET lookup TABLE`, with the same tolerance as [`Netlink::add_unmarked_rule`].
    pub fn add_subnet_rule<A: Address>(
        &mut self,
        subnet: Cidr<A>,
        table: u8,
    ) -> Result<(), NetworkError> {
        let mut message = rule_message::<A>(table);
        message.header.src_len = subnet.prefix();
        message.header.dst_len = subnet.prefix();
        message.attributes.extend([
            RuleAttribute::Source(subnet.network().into()),
            RuleAttribute::Destination(subnet.network().into()),
        ]);
        let added = self.change(
            format!("add the routing rule within {subnet}"),
            RouteNetlinkMessage::NewRule(message),
            NLM_F_CREATE | NLM_F_EXCL,
        );
        tolerate(added, &[libc::EEXIST, libc::EOPNOTSUPP, libc::EAFNOSUPPORT])
    }

    /// Deletes every rule that [`Netlink::add_rule`] added for `table`.
    pub fn delete_rules<A: Address>(&mut self, table: u8) -> Result<(), NetworkError> {
        // Repeat the delete request until the kernel finds no matching routing rule, because each request deletes only
        // one.
        loop {
            let message = RouteNetlinkMessage::DelRule(rule_message::<A>(table));
            if let Err(error) = self.request(message, NLM_F_ACK) {
                let operation = format!("delete the routing rules for table {table}");
                return tolerate(Err(NetworkError::netlink(operation)(error)), &NO_RULE);
            }
        }
    }
}

fn rule_message<A: Address>(table: u8) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = AddressFamily::from(A::FAMILY_NUMBER);
    message.header.table = table;
    message.header.action = RuleAction::ToTable;
    message.attributes.extend([
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::Protocol(RouteProtocol::Other(ROUTE_PROTOCOL)),
    ]);
    message
}
