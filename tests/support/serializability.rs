//! Checks whether transactions on several rows are strictly serializable: whether they could have happened one after
//! another, each at some moment between its call and its return.
//!
//! Every row has a version, and a transaction that writes a row has read its version and raises it by one. So the
//! versions say what must come before what, and no order has to be guessed: any transaction that can come next may.

use std::collections::HashMap;

/// A row and its version.
pub type RowVersion = (u64, u64);

/// A transaction that took effect, or one that only reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedTransaction {
    /// The rows that it has read, with the versions that it saw.
    pub read: Vec<RowVersion>,
    /// Those of the rows that it has written.
    pub written: Vec<u64>,
    /// The time of the call, on a clock that all clients share.
    pub called: u64,
    /// The time of the answer. `u64::MAX` if there was none.
    pub returned: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no order explains these transactions; after {placed} others, none of them can be next:\n{left}")]
pub struct NotSerializable {
    placed: usize,
    left: String,
}

/// Checks a history that begins with version 0 of every row.
///
/// # Errors
/// It is not strictly serializable.
pub fn check(history: &[ObservedTransaction]) -> Result<(), NotSerializable> {
    let mut left: Vec<&ObservedTransaction> = history.iter().collect();
    left.sort_by_key(|transaction| transaction.called);
    let mut versions: HashMap<u64, u64> = HashMap::new();
    // How many of the transactions that are left have read a version.
    let mut readers: HashMap<RowVersion, usize> = HashMap::new();
    for version in history.iter().flat_map(|transaction| &transaction.read) {
        *readers.entry(*version).or_default() += 1;
    }
    while !left.is_empty() {
        // No transaction may come before one that returned before its call.
        let mut end = u64::MAX;
        let concurrent = left.iter().take_while(|transaction| {
            let begins = transaction.called <= end;
            end = end.min(transaction.returned);
            begins
        });
        let can_be_next = |transaction: &&ObservedTransaction| {
            let is_current = |(row, version): &RowVersion| versions.get(row).copied().unwrap_or(0) == *version;
            // The other transactions that have read the version that it replaces must come first.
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
    fn what_happens_in_order_is_serializable() {
        assert!(check(&[]).is_ok());
        let first = transaction(0, 1, &[(1, 0), (2, 0)], &[1, 2]);
        let second = transaction(2, 3, &[(1, 1)], &[1]);
        assert!(check(&[first, second, transaction(4, 5, &[(1, 2), (2, 1)], &[])]).is_ok());
    }

    #[test]
    fn a_transaction_without_an_answer_happens_late() {
        let unknown = transaction(0, u64::MAX, &[(1, 0)], &[1]);
        assert!(
            check(&[unknown.clone(), transaction(1, 2, &[(1, 0)], &[]), transaction(3, 4, &[(1, 1)], &[])]).is_ok()
        );
        assert!(check(&[unknown, transaction(1, 2, &[(1, 1)], &[]), transaction(3, 4, &[(1, 0)], &[])]).is_err());
    }

    #[test]
    fn a_lost_update_is_found() {
        assert!(check(&[transaction(0, 9, &[(1, 0)], &[1]), transaction(0, 9, &[(1, 0)], &[1])]).is_err());
    }

    #[test]
    fn write_skew_is_found() {
        let both = [(1, 0), (2, 0)];
        assert!(check(&[transaction(0, 9, &both, &[1]), transaction(0, 9, &both, &[2])]).is_err());
        // Two transactions that have nothing in common are no problem.
        assert!(check(&[transaction(0, 9, &both[..1], &[1]), transaction(0, 9, &both[1..], &[2])]).is_ok());
    }

    #[test]
    fn a_half_done_transaction_is_found() {
        let transfer = transaction(0, 9, &[(1, 0), (2, 0)], &[1, 2]);
        assert!(check(&[transfer, transaction(0, 9, &[(1, 1), (2, 0)], &[])]).is_err());
    }

    #[test]
    fn a_stale_read_is_found() {
        let write = transaction(0, 1, &[(1, 0)], &[1]);
        assert!(check(&[write.clone(), transaction(1, 2, &[(1, 0)], &[])]).is_ok(), "they touch");
        assert!(check(&[write, transaction(2, 3, &[(1, 0)], &[])]).is_err());
    }
}
