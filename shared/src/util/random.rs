//! Unpredictable bytes, for keys, nonces and IDs. Replicated code uses [`crate::splitmix64`] instead.

/// Returns bytes from the operating system's secure generator.
///
/// # Panics
///
/// Panics if the system has none. So does the first `HashMap` that a process creates.
#[must_use]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}
