//! A deterministic pseudo-random generator.

/// Returns the next output of [SplitMix64](https://doi.org/10.1145/2660193.2660195) (Steele, Lea and Flood, 2014). Any
/// state is a good seed, and adjacent seeds give unrelated sequences.
pub fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut word = *state;
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Log entries are executed with these numbers, so the sequence must never change.
    #[test]
    fn matches_reference_sequence() {
        let mut state = 1_234_567;
        let numbers: Vec<u64> = (0..3).map(|_| splitmix64(&mut state)).collect();
        assert_eq!(numbers, [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]);
    }
}
