//! Deterministic random numbers.

/// A small, fast generator (SplitMix64) that produces the same sequence on every platform.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    #[must_use]
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    /// Derives an independent generator, so that changes in one part of a run do not shift the numbers in another.
    #[must_use]
    pub fn fork(&mut self) -> Random {
        Random(self.word())
    }

    /// Returns 64 random bits.
    pub fn word(&mut self) -> u64 {
        d3b::splitmix64(&mut self.0)
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.word() % bound.max(1)
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true with probability `chance / 1000`.
    pub fn per_mille(&mut self, chance: u64) -> bool {
        self.below(1_000) < chance
    }

    /// Returns true with probability `chance / 100`.
    pub fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }

    /// Picks a random element.
    ///
    /// # Panics
    ///
    /// Panics if `choices` is empty.
    pub fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        assert!(!choices.is_empty(), "cannot pick from an empty slice");
        let index = usize::try_from(self.below(choices.len() as u64)).expect("index fits in usize");
        &choices[index]
    }

    /// Returns a long-tailed delay: usually below `mean`, occasionally much higher.
    pub fn around(&mut self, mean: u64) -> u64 {
        match self.below(16) {
            0 => self.between(mean, 8 * mean),
            1..4 => self.between(mean, 3 * mean),
            _ => self.between(0, mean),
        }
    }
}
