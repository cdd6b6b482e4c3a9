//! Counts what a quorum has in common.

use crate::configuration::MEMBERS_MAX;

/// The highest value that at least `majority` of the values have reached, or `None` if there are fewer values.
///
/// It computes the commit (from the ends of the runs), the clock of a quorum, the heartbeat round that confirms reads,
/// and when a quorum was last heard.
pub(crate) fn reached<T: Ord + Copy>(values: impl IntoIterator<Item = T>, majority: usize) -> Option<T> {
    // This runs several times for each write, so it allocates nothing. A leader may be no member any more.
    let (mut room, mut count) = ([None; MEMBERS_MAX + 1], 0);
    for value in values {
        room[count] = Some(value);
        count += 1;
    }
    let values = &mut room[..count];
    values.sort_unstable_by(|left, right| right.cmp(left));
    *values.get(majority.checked_sub(1)?)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(values: &[u64], majority: usize, expected: Option<u64>) {
        assert_eq!(reached(values.iter().copied(), majority), expected);
    }

    #[test]
    fn the_slowest_member_of_the_fastest_majority_counts() {
        check(&[7], 1, Some(7));
        check(&[1, 9, 5], 2, Some(5));
        check(&[4, 4, 0], 2, Some(4));
        check(&[1, 2, 3, 4, 5], 3, Some(3));
        check(&[9, 9], 3, None);
        check(&[], 1, None);
    }
}
