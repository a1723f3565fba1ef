//! Range reads at a given revision.

use bytes::Bytes;

use crate::command::{KeyValue, RangeError, RangeReply, RangeRequest, Revision};
use crate::layout::{
    Meta, Record, history_bound, history_key, key_of_live, live_key, parse_history_key,
};
use crate::view::{StateError, View};

pub(crate) type KeyValues<'a> = Box<dyn Iterator<Item = Result<KeyValue, StateError>> + 'a>;

impl From<StateError> for RangeError {
    fn from(error: StateError) -> Self {
        RangeError::Storage(error.to_string())
    }
}

pub fn range(view: &dyn View, request: &RangeRequest) -> Result<RangeReply, RangeError> {
    let meta = Meta::read(view)?;
    let revision = request.revision.unwrap_or(meta.revision);
    if revision > meta.revision {
        return Err(RangeError::Future {
            requested: revision,
            newest: meta.revision,
        });
    }

    if revision < meta.compacted {
        return Err(RangeError::Compacted {
            requested: revision,
            oldest: meta.compacted,
        });
    }

    let mut reply = RangeReply {
        revision: meta.revision,
        ..RangeReply::default()
    };
    if request.end.is_empty() && revision == meta.revision {
        reply.kvs.extend(get(view, &request.start)?);
    } else if request.end.is_empty() {
        reply.kvs.extend(get_at(view, &request.start, revision)?);
    } else if request.start < request.end {
        let is_newest = revision == meta.revision;
        let mut found: KeyValues<'_> = if is_newest {
            newest(view, request)
        } else {
            at_revision(view, request, revision)
        };
        let mut bytes = 0;
        for kv in found.by_ref() {
            let kv = kv?;
            if request.limit > 0 && reply.kvs.len() == request.limit
                || request.limit_bytes > 0 && bytes >= request.limit_bytes
            {
                reply.more = true;
                reply.remaining = match request.skip_count {
                    true => 0,
                    // Count the remaining keys without decoding their values.
                    false if is_newest => {
                        view.count(&live_key(&kv.key), &live_key(&request.end))?
                    }
                    false => 1,
                };
                break;
            }
            bytes += kv.value.len();
            reply.kvs.push(kv);
        }
        if !request.skip_count && !is_newest {
            for kv in found {
                kv?;
                reply.remaining += 1;
            }
        }
    }

    if request.keys_only {
        for kv in &mut reply.kvs {
            kv.value = Bytes::new();
        }
    }
    Ok(reply)
}

/// Returns the current version of a key.
pub(crate) fn get(view: &dyn View, key: &Bytes) -> Result<Option<KeyValue>, StateError> {
    let live = live_key(key);
    let record = view.get(&live)?.map(|value| Record::decode(&live, value));
    Ok(record
        .transpose()?
        .map(|record| record.into_key_value(key.clone())))
}

/// Returns the version of a key at a revision, which must not be compacted.
pub(crate) fn get_at(
    view: &dyn View,
    key: &Bytes,
    revision: Revision,
) -> Result<Option<KeyValue>, StateError> {
    if let Some(live) = get(view, key)?.filter(|live| live.mod_revision <= revision) {
        return Ok(Some(live));
    }
    let from = history_key(key, 0);
    let until = history_key(key, revision.saturating_add(1));
    let mut last = None;
    for pair in view.scan(&from, &until) {
        last = Some(pair?);
    }
    match last {
        None => Ok(None),
        Some((store_key, value)) => {
            let record = Record::decode(&store_key, value)?;
            Ok((!record.is_deletion()).then(|| record.into_key_value(key.clone())))
        }
    }
}

pub(crate) fn newest<'a>(view: &'a dyn View, request: &RangeRequest) -> KeyValues<'a> {
    let pairs = view.scan(&live_key(&request.start), &live_key(&request.end));
    Box::new(pairs.map(|pair| {
        let (store_key, value) = pair?;
        Ok(Record::decode(&store_key, value)?.into_key_value(key_of_live(store_key)))
    }))
}

/// Returns the keys in the requested range as they were at a past revision. The result merges two sources. The first is
/// the current versions of keys that have not changed since that revision. The second is the superseded versions of the
/// other keys.
pub(crate) fn at_revision<'a>(
    view: &'a dyn View,
    request: &RangeRequest,
    revision: Revision,
) -> KeyValues<'a> {
    let mut live = newest(view, request)
        .filter(move |kv| kv.as_ref().map_or(true, |kv| kv.mod_revision <= revision))
        .peekable();
    let mut past = past(view, request, revision).peekable();
    Box::new(std::iter::from_fn(move || {
        loop {
            let order = match (live.peek(), past.peek()) {
                (None, None) => return None,
                (Some(Err(_)), _) | (Some(_), None) => return live.next(),
                (_, Some(Err(_))) | (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(Ok(live)), Some(Ok((key, _)))) => live.key.cmp(key),
            };
            match order {
                std::cmp::Ordering::Less => return live.next(),
                std::cmp::Ordering::Equal => {
                    // The key has superseded versions, but its current (live) version already existed at the requested
                    // revision. The current version is newer than all superseded versions, so return it.
                    past.next();
                    return live.next();
                }
                std::cmp::Ordering::Greater => match past.next()? {
                    Err(error) => return Some(Err(error)),
                    Ok((_, record)) if record.is_deletion() => {}
                    Ok((key, record)) => return Some(Ok(record.into_key_value(key))),
                },
            }
        }
    }))
}

/// Returns the last version at or before `revision` of every key that has a history.
fn past<'a>(
    view: &'a dyn View,
    request: &RangeRequest,
    revision: Revision,
) -> Box<dyn Iterator<Item = Result<(Bytes, Record), StateError>> + 'a> {
    let pairs = view.scan(&history_bound(&request.start), &history_bound(&request.end));
    let mut versions = pairs
        .map(|pair| {
            let (store_key, value) = pair?;
            let (key, at) = parse_history_key(&store_key)?;
            Ok((key, at, Record::decode(&store_key, value)?))
        })
        .filter(move |version: &Result<_, StateError>| {
            version.as_ref().map_or(true, |(_, at, _)| *at <= revision)
        })
        .peekable();
    Box::new(std::iter::from_fn(move || {
        let (key, mut record) = match versions.next()? {
            Err(error) => return Some(Err(error)),
            Ok((key, _, record)) => (key, record),
        };
        while let Some(Ok((_, _, later))) =
            versions.next_if(|next| next.as_ref().is_ok_and(|(next, _, _)| *next == key))
        {
            record = later;
        }
        Some(Ok((key, record)))
    }))
}
