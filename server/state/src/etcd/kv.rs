//! Puts, deletes and transactions.

use bytes::Bytes;

use super::lease::attachment_key;
use super::pb::compare::{Operand, Target};
use super::pb::{self, CompareResult, Operation, Outcome};
use super::space::mvcc_key;
use super::{Error, Store, key_value, store};
use crate::{KeyValue, mvcc, range};

impl Store<'_> {
    pub(super) fn current(&self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        Ok(range::get(&self.pairs, &mvcc_key(key))?)
    }

    fn write(&mut self, key: Bytes, value: Option<Bytes>, previous: Option<KeyValue>) {
        self.state.bytes += store::size(&key, value.as_deref().unwrap_or_default());
        if let Some(old) = previous.clone().map(key_value).filter(|kv| kv.lease != 0) {
            self.pairs.delete(attachment_key(old.lease, &old.key));
        }
        let (change, event) = mvcc::write(
            &mut self.pairs,
            key,
            value,
            previous,
            self.state.revision as u64 + 1,
        );
        self.changes.push(change);
        self.events.push(event);
    }

    pub(super) fn delete(&mut self, current: KeyValue) {
        self.write(current.key.clone(), None, Some(current));
    }

    fn check_lease(&self, id: i64) -> Result<(), Error> {
        match id == 0 || self.lease(id)?.is_some_and(|lease| !lease.revoking) {
            true => Ok(()),
            false => Err(Error::LEASE_NOT_FOUND),
        }
    }

    pub(super) fn put(&mut self, request: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.check_lease(request.lease)?;
        let key = mvcc_key(&request.key);
        let previous = range::get(&self.pairs, &key)?;
        let prev_kv = previous.clone().map(key_value);
        let old = || prev_kv.as_ref().ok_or(Error::KEY_NOT_FOUND);
        let lease = if request.ignore_lease {
            old()?.lease
        } else {
            request.lease
        };

        let value = if request.ignore_value {
            &old()?.value
        } else {
            &request.value
        };
        self.space.charge(value.len())?;
        self.write(
            key,
            Some([&lease.to_be_bytes(), &value[..]].concat().into()),
            previous,
        );
        if lease != 0 {
            self.pairs
                .put(attachment_key(lease, &request.key), Bytes::new());
        }

        Ok(pb::PutResponse {
            header: None,
            prev_kv: prev_kv.filter(|_| request.prev_kv),
        })
    }

    pub(super) fn delete_range(
        &mut self,
        request: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        let found: Vec<_> = self
            .records(&request.key, &request.range_end, 0)
            .collect::<Result<_, _>>()?;
        let prev_kvs = found
            .iter()
            .filter(|_| request.prev_kv)
            .cloned()
            .map(key_value)
            .collect();
        let deleted = found.len() as i64;
        found.into_iter().for_each(|kv| self.delete(kv));
        Ok(pb::DeleteRangeResponse {
            header: None,
            deleted,
            prev_kvs,
        })
    }

    /// Runs a transaction. All comparisons, including nested ones, see the state before its first write.
    pub(super) fn txn(&mut self, txn: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let mut branches = Vec::new();
        self.choose_branches(txn, &mut branches)?;
        self.run_branch(txn, &mut branches.into_iter())
    }

    /// Also checks the puts, because etcd reports their errors before those of ranges.
    fn choose_branches(&self, txn: &pb::TxnRequest, branches: &mut Vec<bool>) -> Result<(), Error> {
        let succeeded = self.all_hold(txn)?;
        branches.push(succeeded);
        txn.branch(succeeded)
            .try_for_each(|operation| match operation {
                Operation::RequestTxn(nested) => self.choose_branches(nested, branches),
                Operation::RequestPut(put)
                    if (put.ignore_value || put.ignore_lease)
                        && self.current(&put.key)?.is_none() =>
                {
                    Err(Error::KEY_NOT_FOUND)
                }
                Operation::RequestPut(put) => self.check_lease(put.lease),
                _ => Ok(()),
            })
    }

    fn run_branch(
        &mut self,
        txn: &pb::TxnRequest,
        branches: &mut std::vec::IntoIter<bool>,
    ) -> Result<pb::TxnResponse, Error> {
        let succeeded = branches.next() == Some(true);
        let mut responses = Vec::new();
        for operation in txn.branch(succeeded) {
            let mut outcome = match operation {
                Operation::RequestRange(request) => Outcome::ResponseRange(self.range(request)?),
                Operation::RequestPut(request) => Outcome::ResponsePut(self.put(request)?),
                Operation::RequestDeleteRange(request) => {
                    Outcome::ResponseDeleteRange(self.delete_range(request)?)
                }
                Operation::RequestTxn(request) => {
                    Outcome::ResponseTxn(self.run_branch(request, branches)?)
                }
            };
            let header = Some(pb::ResponseHeader {
                revision: self.revision(),
                ..Default::default()
            });
            match &mut outcome {
                Outcome::ResponseRange(response) => response.header = header,
                Outcome::ResponsePut(response) => response.header = header,
                Outcome::ResponseDeleteRange(response) => response.header = header,
                Outcome::ResponseTxn(response) => response.header = Some(Default::default()),
            }
            responses.push(pb::ResponseOp {
                outcome: Some(outcome),
            });
        }

        Ok(pb::TxnResponse {
            header: None,
            succeeded,
            responses,
        })
    }

    pub(super) fn all_hold(&self, txn: &pb::TxnRequest) -> Result<bool, Error> {
        txn.compare
            .iter()
            .try_fold(true, |all, compare| Ok(all && self.holds(compare)?))
    }

    /// A comparison must hold for every key in its range. A missing key has zeros in all fields, and no value.
    fn holds(&self, compare: &pb::Compare) -> Result<bool, Error> {
        let mut result = compare.target() != Target::Value && matches(compare, &Default::default());
        for kv in self.scan(&compare.key, &compare.range_end, 0) {
            result = matches(compare, &kv?);
            if !result {
                break;
            }
        }
        Ok(result)
    }
}

fn matches(compare: &pb::Compare, kv: &pb::KeyValue) -> bool {
    // An operand for another field than the target counts as zero.
    let (number, text): (_, &[u8]) = match (compare.target(), &compare.operand) {
        (Target::Version, Some(Operand::Version(number)))
        | (Target::Create, Some(Operand::CreateRevision(number)))
        | (Target::Mod, Some(Operand::ModRevision(number)))
        | (Target::Lease, Some(Operand::Lease(number))) => (*number, &[]),
        (_, Some(Operand::Value(value))) => (0, value),
        _ => (0, &[]),
    };
    let order = match compare.target() {
        Target::Version => kv.version.cmp(&number),
        Target::Create => kv.create_revision.cmp(&number),
        Target::Mod => kv.mod_revision.cmp(&number),
        Target::Lease => kv.lease.cmp(&number),
        Target::Value => kv.value[..].cmp(text),
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
    }
}
