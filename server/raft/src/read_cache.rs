//! Answers to reads that many writes make and few change, such as of a namespace and its quotas.
//!
//! Never older than the store: applying says which keys it will write before it does, and what was read before that is not
//! kept after it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bytes::Bytes;
use trireme_state::{RangeError, RangeReply, RangeRequest, Revision};

use crate::rocks::locked;

/// Of one answer: whoever reads more spends his time on its content.
const ANSWER_BYTES: usize = 16 << 10;
/// Of all: enough for a thousand namespaces. With more, all are forgotten, and those in use come back.
const ALL_BYTES: usize = 2 << 20;
/// What an answer, and each key in it, costs beside its bytes.
const OVERHEAD_BYTES: usize = 128;

#[derive(Default)]
pub struct Steady(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    /// By place: a key, or a prefix that ends with a slash.
    answers: BTreeMap<Bytes, RangeReply>,
    bytes: usize,
    /// The revision that the store has, or is about to.
    announced: Revision,
}

fn bytes_of(place: &[u8], answer: &RangeReply) -> usize {
    let kvs = answer
        .kvs
        .iter()
        .map(|kv| OVERHEAD_BYTES + kv.key.len() + kv.value.len());
    OVERHEAD_BYTES + place.len() + kvs.sum::<usize>()
}

impl Steady {
    /// What is at a place now. `applied` is a revision that the store had before this call.
    pub fn read(
        &self,
        place: &[u8],
        applied: Revision,
        store: impl FnOnce(&RangeRequest) -> Result<RangeReply, RangeError>,
    ) -> Result<RangeReply, RangeError> {
        if let Some(known) = locked(&self.0).answers.get(place) {
            return Ok(RangeReply {
                revision: known.revision.max(applied),
                ..known.clone()
            });
        }
        // '0' is the byte after the slash.
        let end = place
            .strip_suffix(b"/")
            .map(|stem| [stem, b"0".as_slice()].concat());
        let request = RangeRequest {
            start: Bytes::copy_from_slice(place),
            end: end.unwrap_or_default().into(),
            ..RangeRequest::default()
        };
        let answer = store(&request)?;
        let bytes = bytes_of(place, &answer);
        let mut kept = locked(&self.0);
        if bytes <= ANSWER_BYTES && answer.revision >= kept.announced {
            kept.forget(place);
            if kept.bytes + bytes > ALL_BYTES {
                kept.answers.clear();
                kept.bytes = 0;
            }
            kept.bytes += bytes;
            kept.answers.insert(request.start, answer.clone());
        }
        Ok(answer)
    }

    /// Before a write that changes these keys and brings the store to `revision`.
    pub fn announce<'a>(&self, revision: Revision, keys: impl Iterator<Item = &'a [u8]>) {
        let mut kept = locked(&self.0);
        kept.announced = revision;
        for key in keys {
            kept.forget(key);
            for (slash, _) in key.iter().enumerate().filter(|(_, byte)| **byte == b'/') {
                kept.forget(&key[..=slash]);
            }
        }
    }

    /// Before the store is replaced as a whole: nothing is kept until the next write.
    pub fn suspend(&self) {
        *locked(&self.0) = Kept {
            announced: Revision::MAX,
            ..Kept::default()
        };
    }
}

impl Kept {
    fn forget(&mut self, place: &[u8]) {
        if let Some(answer) = self.answers.remove(place) {
            self.bytes -= bytes_of(place, &answer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the store, which is at `revision`, had to be asked.
    fn asks(steady: &Steady, place: &str, revision: Revision) -> bool {
        let mut asked = false;
        let answer = steady.read(place.as_bytes(), revision, |_| {
            asked = true;
            Ok(RangeReply {
                revision,
                ..RangeReply::default()
            })
        });
        assert_eq!(answer.unwrap().revision, revision);
        asked
    }

    fn write(steady: &Steady, key: &str, revision: Revision) {
        steady.announce(revision, std::iter::once(key.as_bytes()));
    }

    #[test]
    fn a_write_ends_the_answers_that_it_is_part_of() {
        let steady = Steady::default();
        let places = ["/a/", "/a/b/", "/a/b/c", "/a/b", "/a/b/cd", "/a/bc/"];
        assert_eq!(places.map(|place| asks(&steady, place, 1)), [true; 6]);
        write(&steady, "/a/b/c", 2);
        let asked = places.map(|place| asks(&steady, place, 2));
        assert_eq!(asked, [true, true, true, false, false, false]);
    }

    #[test]
    fn what_is_read_while_the_store_changes_is_not_kept() {
        let steady = Steady::default();
        write(&steady, "/a", 2);
        assert_eq!(
            [1, 2, 2].map(|at| asks(&steady, "/a", at)),
            [true, true, false]
        );
        steady.suspend();
        assert_eq!([2, 9].map(|at| asks(&steady, "/a", at)), [true, true]);
        write(&steady, "/b", 10);
        assert_eq!([10, 10].map(|at| asks(&steady, "/a", at)), [true, false]);
    }

    #[test]
    fn answers_have_a_limit() {
        let steady = Steady::default();
        for number in 0..ALL_BYTES / OVERHEAD_BYTES {
            asks(&steady, &format!("/{number}"), 1);
            assert!(locked(&steady.0).bytes <= ALL_BYTES);
        }
        assert!(asks(&steady, "/0", 1));
    }
}
