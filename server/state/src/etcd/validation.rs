//! The checks of a request that need no state. A server runs them before it proposes the request.

use std::collections::BTreeSet;

use super::Error;
use super::pb::{self, Operation, Request};

/// etcd's default `--max-txn-ops`. A nested transaction may use what its parents leave.
pub const DEFAULT_MAX_TXN_OPERATIONS: usize = 128;
/// The limit for all branches at all depths together, unless the configured limit allows more without nesting.
const MAX_TOTAL_OPERATIONS: usize = 2048;
/// The limit for the number of ranges times the number of other operations. Each range is matched against the
/// transaction's own writes, which its cost does not include. Only a raised `--etcd-max-txn-ops` can exceed it.
const MAX_RANGE_MATCHES: usize = (MAX_TOTAL_OPERATIONS / 2).pow(2);

/// The keys that a branch may put or delete, and the ranges that it may delete.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deleted_keys: BTreeSet<&'a [u8]>,
    deleted_ranges: Vec<&'a pb::DeleteRangeRequest>,
}

/// Returns the number of operations and comparisons in a valid request.
pub fn validate(request: &Request, max_txn_operations: usize) -> Result<usize, Error> {
    let mut count = 1;
    match request {
        Request::Range(request) => check_range(request)?,
        Request::Put(request) => check_put(request)?,
        Request::DeleteRange(request) => check_key(&request.key)?,
        Request::Txn(txn) => {
            check_txn(txn, max_txn_operations, &mut count)?;
            check_total_size(txn, max_txn_operations, count)?;
            writes(txn)?;
        }
        _ => {}
    }
    Ok(count)
}

pub(super) fn ensure(condition: bool, error: Error) -> Result<(), Error> {
    condition.then_some(()).ok_or(error)
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    ensure(!key.is_empty(), Error::EMPTY_KEY)
}

fn check_range(request: &pb::RangeRequest) -> Result<(), Error> {
    check_key(&request.key)?;
    ensure(
        pb::SortOrder::is_valid(request.sort_order)
            && pb::SortTarget::is_valid(request.sort_target),
        Error::INVALID_SORT,
    )
}

fn check_put(request: &pb::PutRequest) -> Result<(), Error> {
    check_key(&request.key)?;
    ensure(
        !request.ignore_value || request.value.is_empty(),
        Error::VALUE_PROVIDED,
    )?;
    ensure(
        !request.ignore_lease || request.lease == 0,
        Error::LEASE_PROVIDED,
    )
}

fn check_txn(txn: &pb::TxnRequest, limit: usize, count: &mut usize) -> Result<(), Error> {
    let longest = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len());
    *count += txn.compare.len() + txn.success.len() + txn.failure.len();
    ensure(longest <= limit, Error::TOO_MANY_OPERATIONS)?;
    txn.compare
        .iter()
        .try_for_each(|compare| check_key(&compare.key))?;
    txn.success
        .iter()
        .chain(&txn.failure)
        .try_for_each(
            |entry| match entry.operation.as_ref().ok_or(Error::KEY_NOT_FOUND)? {
                Operation::RequestRange(request) => check_range(request),
                Operation::RequestPut(request) => check_put(request),
                Operation::RequestDeleteRange(request) => check_key(&request.key),
                Operation::RequestTxn(nested) => check_txn(nested, limit - longest, count),
            },
        )
}

fn check_total_size(txn: &pb::TxnRequest, limit: usize, count: usize) -> Result<(), Error> {
    // The transaction itself, its comparisons and its two branches.
    let max_without_nesting = 1 + 3 * limit;
    let ranges = count_ranges(txn);
    ensure(
        count <= MAX_TOTAL_OPERATIONS.max(max_without_nesting)
            && ranges <= MAX_TOTAL_OPERATIONS
            && ranges * (count - ranges) <= MAX_RANGE_MATCHES,
        Error::TOO_MANY_OPERATIONS,
    )
}

/// Returns the number of operations, at any depth, that read or delete a range of keys.
fn count_ranges(txn: &pb::TxnRequest) -> usize {
    txn.operations()
        .map(|operation| match operation {
            Operation::RequestRange(range) => usize::from(!range.range_end.is_empty()),
            Operation::RequestDeleteRange(delete) => usize::from(!delete.range_end.is_empty()),
            Operation::RequestPut(_) => 0,
            Operation::RequestTxn(nested) => count_ranges(nested),
        })
        .sum()
}

/// Returns the writes of both branches. Fails if one run of the transaction could change a key twice.
fn writes(txn: &pb::TxnRequest) -> Result<Writes<'_>, Error> {
    let mut both = Writes::default();
    for branch in [&txn.success, &txn.failure] {
        let mut earlier = Writes::default();
        for operation in branch {
            let mut next = Writes::default();
            match &operation.operation {
                Some(Operation::RequestPut(put)) => {
                    next.puts.insert(&put.key);
                }
                Some(Operation::RequestDeleteRange(delete)) if delete.range_end.is_empty() => {
                    next.deleted_keys.insert(&delete.key);
                }
                Some(Operation::RequestDeleteRange(delete)) => next.deleted_ranges.push(delete),
                Some(Operation::RequestTxn(nested)) => next = writes(nested)?,
                _ => {}
            }
            ensure(
                !earlier.covers_a_put_of(&next) && !next.covers_a_put_of(&earlier),
                Error::DUPLICATE_KEY,
            )?;
            earlier.extend(next);
        }
        both.extend(earlier);
    }
    Ok(both)
}

impl Writes<'_> {
    fn extend(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deleted_keys.extend(other.deleted_keys);
        self.deleted_ranges.extend(other.deleted_ranges);
    }

    fn covers_a_put_of(&self, other: &Self) -> bool {
        let deletes_a_put = |delete: &&pb::DeleteRangeRequest| {
            other.puts.iter().any(|key| match &delete.range_end[..] {
                [0] => delete.key <= *key,
                end => crate::in_range(key, &delete.key, end),
            })
        };
        !self.puts.is_disjoint(&other.puts)
            || !self.deleted_keys.is_disjoint(&other.puts)
            || self.deleted_ranges.iter().any(deletes_a_put)
    }
}
