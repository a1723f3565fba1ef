//! The checks of a request that need no state. A server runs them before it proposes the request.

use super::Error;
use super::pb::{self, Operation, Request};

/// etcd's default `--max-txn-ops`. A nested transaction may use what its parents leave.
const MAX_OPERATIONS: usize = 128;
/// The limit for all branches at all depths together, because the search for duplicates is quadratic.
const MAX_TOTAL_OPERATIONS: usize = 2048;

/// The keys that a branch may put, and the ranges that it may delete.
#[derive(Default)]
struct Writes<'a> {
    puts: Vec<&'a [u8]>,
    deletes: Vec<&'a pb::DeleteRangeRequest>,
}

/// Returns the number of operations and comparisons in a valid request.
pub fn validate(request: &Request) -> Result<usize, Error> {
    let mut count = 1;
    match request {
        Request::Range(request) => check_range(request)?,
        Request::Put(request) => check_put(request)?,
        Request::DeleteRange(request) => check_key(&request.key)?,
        Request::Txn(txn) => {
            check_txn(txn, MAX_OPERATIONS, &mut count)?;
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
    ensure(
        longest <= limit && *count <= MAX_TOTAL_OPERATIONS,
        Error::TOO_MANY_OPERATIONS,
    )?;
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

/// Returns the writes of both branches. Fails if one run of the transaction could change a key twice.
fn writes(txn: &pb::TxnRequest) -> Result<Writes<'_>, Error> {
    let mut both = Writes::default();
    for branch in [&txn.success, &txn.failure] {
        let mut earlier = Writes::default();
        for operation in branch {
            let mut next = Writes::default();
            match &operation.operation {
                Some(Operation::RequestPut(put)) => next.puts.push(&put.key),
                Some(Operation::RequestDeleteRange(delete)) => next.deletes.push(delete),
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
        self.deletes.extend(other.deletes);
    }

    fn covers_a_put_of(&self, other: &Self) -> bool {
        other.puts.iter().any(|key| {
            self.puts.contains(key)
                || self
                    .deletes
                    .iter()
                    .any(|delete| match &delete.range_end[..] {
                        [0] => delete.key <= *key,
                        end => crate::in_range(key, &delete.key, end),
                    })
        })
    }
}
