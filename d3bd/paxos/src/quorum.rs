//! Quorum arithmetic.

use crate::configuration::MEMBERS_MAX;

/// Returns the highest value that at least `majority` of the values have reached, or `None` if there are too few
/// values.
///
/// Used to compute the commit index, the quorum's clock, the heartbeat round that confirms reads, and the last contact
/// with a quorum.
pub(crate) fn reached<T: Ord + Copy>(values: impl IntoIterator<Item = T>, majority: usize) -> Option<T> {
    // This runs several times per write, so it avoids allocating. The extra element is for a leader that is no longer a
    // member.
    let mut buffer = [None; MEMBERS_MAX + 1];
    let mut count = 0;
    for value in values {
        buffer[count] = Some(value);
        count += 1;
    }
    let values = &mut buffer[..count];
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
    fn returns_highest_value_reached_by_majority() {
        check(&[7], 1, Some(7));
        check(&[1, 9, 5], 2, Some(5));
        check(&[4, 4, 0], 2, Some(4));
        check(&[1, 2, 3, 4, 5], 3, Some(3));
        check(&[9, 9], 3, None);
        check(&[], 1, None);
    }
}
