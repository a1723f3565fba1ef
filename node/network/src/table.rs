//! The nftables tables that Trireme owns in the node's network namespace.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::netfilter::{Messages, NLM_F_DUMP, Netfilter};
use crate::netlink::attributes;
use crate::nft;
use crate::{Address, NetworkError};

/// The size of `struct nfgenmsg`, which precedes the attributes of every nftables message.
const MESSAGE_HEADER_BYTES: usize = 4;
/// The attribute that names the table, in the messages about tables, chains, rules, sets and elements.
const TABLE_ATTRIBUTE: u16 = 1;

/// A table, which exists once for each IP family that it is needed in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    Services,
    Policies,
    VirtualIp,
}

impl Table {
    pub const fn name(self) -> &'static str {
        match self {
            Table::Services => "trireme",
            Table::Policies => "trireme_policies",
            Table::VirtualIp => "trireme_api",
        }
    }

    /// Returns the table that an nftables message is about, if it is one of Trireme's.
    pub(crate) fn of_message(body: &[u8]) -> Option<Table> {
        let (_, name) = attributes(body.get(MESSAGE_HEADER_BYTES..)?)
            .find(|(kind, _)| *kind == TABLE_ATTRIBUTE)?;
        [Table::Services, Table::Policies, Table::VirtualIp]
            .into_iter()
            .find(|table| name.strip_suffix(&[0]) == Some(table.name().as_bytes()))
    }

    /// Returns true if `script` defines this table for an IP family in which the kernel does not have it.
    pub fn is_missing(self, script: &str) -> Result<bool, NetworkError> {
        Ok(self.is_missing_in::<Ipv4Addr>(script)? || self.is_missing_in::<Ipv6Addr>(script)?)
    }

    fn is_missing_in<A: Address>(self, script: &str) -> Result<bool, NetworkError> {
        let definition = format!("table {} {} {{", A::NFT_FAMILY, self.name());
        Ok(script.contains(&definition) && !self.exists::<A>()?)
    }

    /// Returns true if the kernel has this table in one IP family.
    pub(crate) fn exists<A: Address>(self) -> Result<bool, NetworkError> {
        let kind = (libc::NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_GETTABLE) as u16;
        let mut request = Messages::default();
        request.message(kind, NLM_F_DUMP, A::FAMILY_NUMBER, 0, |_| {});

        let mut exists = false;
        let note = |body: &[u8]| exists |= Table::of_message(body) == Some(self);
        Netfilter::open()
            .and_then(|mut netfilter| netfilter.dump(&request, note))
            .map_err(NetworkError::netlink("list the nftables tables"))?;
        Ok(exists)
    }

    /// Replaces the table in one transaction, with a script from [`ServiceRules::script`](crate::ServiceRules::script) or
    /// [`PolicyRules::script`](crate::PolicyRules::script).
    pub fn replace(self, script: &str) -> Result<(), NetworkError> {
        nft::apply(self.name(), script)
    }
}
