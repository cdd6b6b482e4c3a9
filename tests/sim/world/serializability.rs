//! A strict serializability checker for multi-row transactions: each transaction must appear to take effect at some
//! instant between its call and its return.
//!
//! Every row has a version, which a writing transaction reads and increments. The versions determine the dependency
//! order, so no backtracking is needed: any eligible transaction can be placed next.

use std::collections::HashMap;

/// A row and its version.
pub type RowVersion = (u64, u64);

/// A committed or read-only transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedTransaction {
    /// The rows it read, with the observed versions.
    pub read: Vec<RowVersion>,
    /// The subset of those rows that it wrote.
    pub written: Vec<u64>,
    /// Call time, on a clock shared by all clients.
    pub called: u64,
    /// Return time, or `u64::MAX` if there was no response.
    pub returned: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "history is not strictly serializable; after ordering {placed} transactions, none of these can be \
     next:\n{left}"
)]
pub struct NotSerializable {
    placed: usize,
    left: String,
}

/// Checks a history in which every row starts at version 0.
///
/// # Errors
///
/// Fails if the history is not strictly serializable.
pub fn check(history: &[ObservedTransaction]) -> Result<(), NotSerializable> {
    let mut left: Vec<&ObservedTransaction> = history.iter().collect();
    left.sort_by_key(|transaction| transaction.called);
    let mut versions: HashMap<u64, u64> = HashMap::new();
    // Number of remaining transactions that read each row version.
    let mut readers: HashMap<RowVersion, usize> = HashMap::new();
    for version in history.iter().flat_map(|transaction| &transaction.read) {
        *readers.entry(*version).or_default() += 1;
    }
    while !left.is_empty() {
        // A transaction cannot precede one that returned before it was called.
        let mut end = u64::MAX;
        let concurrent = left.iter().take_while(|transaction| {
            let overlaps = transaction.called <= end;
            end = end.min(transaction.returned);
            overlaps
        });
        let can_be_next = |transaction: &&ObservedTransaction| {
            let is_current = |(row, version): &RowVersion| versions.get(row).copied().unwrap_or(0) == *version;
            // All other readers of a version must precede the transaction that overwrites it.
            let is_last_reader = |(row, _): &&RowVersion| transaction.written.contains(row);
            transaction.read.iter().all(is_current)
                && transaction.read.iter().filter(is_last_reader).all(|version| readers[version] == 1)
        };
        let concurrent = concurrent.count();
        let Some(next) = left[..concurrent].iter().position(can_be_next) else {
            let first: Vec<String> = left.iter().take(20).map(|transaction| format!("  {transaction:?}")).collect();
            return Err(NotSerializable { placed: history.len() - left.len(), left: first.join("\n") });
        };
        let next = left.remove(next);
        for version in &next.read {
            *readers.entry(*version).or_default() -= 1;
        }
        for row in &next.written {
            *versions.entry(*row).or_default() += 1;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transaction(called: u64, returned: u64, read: &[RowVersion], written: &[u64]) -> ObservedTransaction {
        ObservedTransaction { read: read.to_vec(), written: written.to_vec(), called, returned }
    }

    #[test]
    fn accepts_sequential_history() {
        assert!(check(&[]).is_ok());
        let first = transaction(0, 1, &[(1, 0), (2, 0)], &[1, 2]);
        let second = transaction(2, 3, &[(1, 1)], &[1]);
        assert!(check(&[first, second, transaction(4, 5, &[(1, 2), (2, 1)], &[])]).is_ok());
    }

    #[test]
    fn unknown_outcome_may_take_effect_late() {
        let unknown = transaction(0, u64::MAX, &[(1, 0)], &[1]);
        assert!(
            check(&[unknown.clone(), transaction(1, 2, &[(1, 0)], &[]), transaction(3, 4, &[(1, 1)], &[])]).is_ok()
        );
        assert!(check(&[unknown, transaction(1, 2, &[(1, 1)], &[]), transaction(3, 4, &[(1, 0)], &[])]).is_err());
    }

    #[test]
    fn detects_lost_update() {
        assert!(check(&[transaction(0, 9, &[(1, 0)], &[1]), transaction(0, 9, &[(1, 0)], &[1])]).is_err());
    }

    #[test]
    fn detects_write_skew() {
        let both = [(1, 0), (2, 0)];
        assert!(check(&[transaction(0, 9, &both, &[1]), transaction(0, 9, &both, &[2])]).is_err());
        // Disjoint transactions do not conflict.
        assert!(check(&[transaction(0, 9, &both[..1], &[1]), transaction(0, 9, &both[1..], &[2])]).is_ok());
    }

    #[test]
    fn detects_partial_transaction() {
        let transfer = transaction(0, 9, &[(1, 0), (2, 0)], &[1, 2]);
        assert!(check(&[transfer, transaction(0, 9, &[(1, 1), (2, 0)], &[])]).is_err());
    }

    #[test]
    fn detects_stale_read() {
        let write = transaction(0, 1, &[(1, 0)], &[1]);
        assert!(
            check(&[write.clone(), transaction(1, 2, &[(1, 0)], &[])]).is_ok(),
            "touching intervals are concurrent"
        );
        assert!(check(&[write, transaction(2, 3, &[(1, 0)], &[])]).is_err());
    }
}
