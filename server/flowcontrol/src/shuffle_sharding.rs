//! Shuffle sharding: deterministically assigns each flow a small subset (its hand) of a level's queues.

/// Upper bound on the hand size, which is the number of queues that shuffle sharding assigns to one flow. No valid
/// configuration reaches this bound, because the number of possible hands must fit in 60 bits.
pub(crate) const MAX_HAND_SIZE: usize = 20;

/// Hashes a schema name and a flow distinguisher with FNV-1a and the SplitMix64 finalizer, so that every bit depends on
/// every input byte.
pub(crate) fn flow_hash(schema: &str, flow: &str) -> u64 {
    let bytes = schema.bytes().chain([0]).chain(flow.bytes());
    let mut number = bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Fills `hand` with distinct queue indexes from `0..deck`, chosen by the flow hash `number`. Returns the number of
/// indexes written.
pub(crate) fn deal(
    mut number: u64,
    deck: usize,
    hand_size: usize,
    hand: &mut [usize; MAX_HAND_SIZE],
) -> usize {
    let hand_size = hand_size.min(deck).min(MAX_HAND_SIZE);
    for count in 0..hand_size {
        let remaining = (deck - count) as u64;
        // Choose a position among the remaining queue indexes (cards). Convert the position to a queue index by
        // skipping the indexes that are already in `hand`, which is kept sorted.
        let mut card = (number % remaining) as usize;
        number /= remaining;
        let mut position = 0;
        while position < count && hand[position] <= card {
            card += 1;
            position += 1;
        }
        hand.copy_within(position..count, position + 1);
        hand[position] = card;
    }
    hand_size
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hands_have_different_cards_and_use_the_whole_deck() {
        let mut seen = [0_u32; 32];
        for flow in 0..2000 {
            let mut hand = [0; MAX_HAND_SIZE];
            let count = deal(flow_hash("s", &flow.to_string()), 32, 4, &mut hand);
            let hand = &hand[..count];
            assert_eq!(hand.len(), 4);
            assert!(hand.is_sorted_by(|one, other| one < other), "{hand:?}");
            hand.iter().for_each(|card| seen[*card] += 1);
        }
        // On average, each queue index should be dealt 250 times.
        assert!(
            seen.iter().all(|count| (150..350).contains(count)),
            "{seen:?}"
        );
    }

    #[test]
    fn a_hand_may_be_the_whole_deck() {
        let mut hand = [0; MAX_HAND_SIZE];
        assert_eq!(deal(u64::MAX, 3, 8, &mut hand), 3);
        assert_eq!(hand[..3], [0, 1, 2]);
    }
}
