//! Checks that what the clients of the ledger have seen is linearizable.

use std::time::Instant;

use anyhow::{Result, ensure};

/// A deposit or a query, with the number of the account's deposits that it has returned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ObservedCall {
    pub(crate) account: u32,
    pub(crate) deposits: u64,
    pub(crate) is_query: bool,
    pub(crate) began: Instant,
    pub(crate) ended: Instant,
}

/// An account's deposits count up, so their answers admit only one order. The history is linearizable if that order has
/// no gap, and nothing in it has ended before something earlier began.
pub(crate) fn check_linearizable(history: &mut [ObservedCall]) -> Result<()> {
    history.sort_unstable();
    for account in history.chunk_by(|one, next| one.account == next.account) {
        let (mut deposits, mut latest) = (0, account[0]);
        for operation in account {
            deposits += u64::from(!operation.is_query);
            ensure!(operation.deposits == deposits, "a deposit was lost or applied twice: {operation:?}");
            ensure!(
                latest.began <= operation.ended,
                "not linearizable: {operation:?} ended before {latest:?} began"
            );
            latest = std::cmp::max_by_key(latest, *operation, |operation| operation.began);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "any origin will do")]
    fn a_stale_read_and_a_doubled_deposit_are_found() {
        let origin = Instant::now();
        let check = |operations: &[(u64, bool, u64, u64)]| {
            let at = |ms| origin + Duration::from_millis(ms);
            let operation = |&(deposits, is_query, began, ended): &_| ObservedCall {
                account: 0,
                deposits,
                is_query,
                began: at(began),
                ended: at(ended),
            };
            check_linearizable(&mut Vec::from_iter(operations.iter().map(operation))).is_ok()
        };
        assert!(check(&[(1, false, 0, 5), (0, true, 1, 9), (1, true, 3, 4)]));
        assert!(!check(&[(1, false, 0, 5), (0, true, 4, 9), (1, true, 1, 2)]));
        assert!(!check(&[(1, false, 0, 5), (0, true, 6, 9)]));
        assert!(!check(&[(1, false, 0, 5), (3, false, 6, 9)]));
    }
}
