//! The messages of the etcd v3 API, and the Raft commands and stored records of its key space.

#![forbid(unsafe_code)]

pub mod json;

include!(concat!(env!("OUT_DIR"), "/etcd.rs"));

pub use command::Request;
pub use request_op::Operation;
pub use response_op::Outcome;

impl From<Operation> for RequestOp {
    fn from(operation: Operation) -> Self {
        RequestOp {
            operation: Some(operation),
        }
    }
}

impl State {
    /// Returns true if an import has begun and not finished. The key space must then be neither read nor written.
    pub fn is_importing(&self) -> bool {
        self.latest_import
            .as_ref()
            .is_some_and(|import| import.phase() != ImportPhase::Finished)
    }
}

impl Compare {
    /// Returns the comparison that a field of `key` has the given value.
    pub fn equals(key: prost::bytes::Bytes, operand: compare::Operand) -> Compare {
        use compare::{Operand, Target};
        let target = match operand {
            Operand::Version(_) => Target::Version,
            Operand::CreateRevision(_) => Target::Create,
            Operand::ModRevision(_) => Target::Mod,
            Operand::Value(_) => Target::Value,
            Operand::Lease(_) => Target::Lease,
        };
        Compare {
            key,
            target: target.into(),
            operand: Some(operand),
            ..Compare::default()
        }
    }
}

impl RangeRequest {
    /// Returns true if the response lists the keys in ascending order.
    pub fn is_in_key_order(&self) -> bool {
        self.sort_order() != SortOrder::Descend && self.sort_target() == SortTarget::Key
    }
}

impl TxnRequest {
    /// Returns the operations that run for the given result of the comparisons.
    pub fn branch(&self, succeeded: bool) -> impl Iterator<Item = &Operation> {
        let operations = if succeeded {
            &self.success
        } else {
            &self.failure
        };
        operations
            .iter()
            .filter_map(|entry| entry.operation.as_ref())
    }

    /// Returns the operations of both branches.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.success
            .iter()
            .chain(&self.failure)
            .filter_map(|it| it.operation.as_ref())
    }

    /// Returns true if an operation at any depth, other than a nested transaction itself, matches.
    pub fn any(&self, matches: fn(&Operation) -> bool) -> bool {
        self.operations().any(|it| match it {
            Operation::RequestTxn(txn) => txn.any(matches),
            other => matches(other),
        })
    }
}

impl Request {
    pub fn is_read_only(&self) -> bool {
        use Request::*;
        match self {
            Txn(txn) => !txn.any(|it| !matches!(it, Operation::RequestRange(_))),
            Alarm(alarm) => alarm.action() == AlarmAction::Get,
            _ => matches!(
                self,
                Range(_)
                    | LeaseGet(_)
                    | LeaseList(_)
                    | AuthStatus(_)
                    | UserGet(_)
                    | UserList(_)
                    | RoleGet(_)
                    | RoleList(_)
            ),
        }
    }

    /// Returns true if the request adds data, so that a full store must reject it.
    pub fn needs_space(&self) -> bool {
        use Request::*;
        match self {
            Txn(txn) => txn.any(|it| matches!(it, Operation::RequestPut(_))),
            _ => matches!(
                self,
                Put(_)
                    | LeaseGrant(_)
                    | UserAdd(_)
                    | UserGrantRole(_)
                    | RoleAdd(_)
                    | RoleGrantPermission(_)
            ),
        }
    }
}
