//! Time zone rules as data, for SQLite's [`localtime` and `utc` modifiers](https://sqlite.org/lang_datefunc.html#localtime).
//!
//! Hosts have different versions of the time zone database, so a name would not convert times alike on all replicas, or in a replay.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

const DAY: i64 = 86_400;
/// SQLite maps all other times to one before this Unix time, in January 2038.
const END: i64 = 1 << 31;
/// No zone in the IANA database keeps an offset for a shorter time.
const SAMPLE_INTERVAL: i64 = 3 * DAY;
/// Most transitions repeat after 52 weeks.
const PERIOD: i64 = 364 * DAY;
/// The limit of [RFC 8536](https://www.rfc-editor.org/rfc/rfc8536#section-3.2), in seconds.
const OFFSET_MAX: i32 = 93_599;
/// Maximum size of encoded rules. Those of the IANA database take less than 1 KiB.
const BYTES_MAX: usize = 2_048;

/// A zone's offsets from UTC between 1970 and 2038. Cloning it is cheap.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "ByteBuf", into = "ByteBuf")]
pub struct TimeZone(Arc<Rules>);

#[derive(Debug, Default)]
struct Rules {
    /// Each transition's difference from its [`History::expected`] value, as variable-length integers. UTC has none.
    encoded: Vec<u8>,
    /// Most statements never convert a time.
    decoded: OnceLock<Vec<Transition>>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct Transition {
    /// A Unix time.
    start: i64,
    /// In seconds east of UTC.
    offset: i32,
}

/// The last two transitions.
#[derive(Default)]
struct History([Transition; 2]);

impl History {
    fn expected(&self) -> Transition {
        Transition { start: self.0[0].start.saturating_add(PERIOD), ..self.0[0] }
    }

    fn push(&mut self, transition: Transition) {
        self.0 = [self.0[1], transition];
    }
}

/// The rules of a time zone exceed the size limit.
#[derive(Debug, thiserror::Error)]
#[error("the rules of the time zone take more than {BYTES_MAX} bytes")]
pub struct TimeZoneTooLarge;

impl TimeZone {
    /// Records a zone, given its offset at any Unix time, in seconds east of UTC. It calls `offset_at` about 10,000 times.
    ///
    /// # Errors
    ///
    /// Fails if the offset changes far more often than in any real zone.
    pub fn sample(offset_at: impl Fn(i64) -> i32) -> Result<TimeZone, TimeZoneTooLarge> {
        let mut encoded = Vec::new();
        let mut history = History::default();
        let mut unchanged = -1;
        while unchanged < END {
            let is_changed = |time| offset_at(time) != history.0[1].offset;
            let mut start = unchanged + SAMPLE_INTERVAL;
            if is_changed(start) {
                while start - unchanged > 1 {
                    let middle = unchanged.midpoint(start);
                    if is_changed(middle) { start = middle } else { unchanged = middle }
                }
                let transition = Transition { start, offset: offset_at(start) };
                let expected = history.expected();
                let difference = (start - expected.start, transition.offset.saturating_sub(expected.offset));
                encoded = postcard::serialize_with_flavor(&difference, encoded).expect("integers are serializable");
                if encoded.len() > BYTES_MAX {
                    break;
                }
                history.push(transition);
            }
            unchanged = start;
        }
        TimeZone::from_bytes(encoded)
    }

    /// Takes the result of [`TimeZone::as_bytes`]. Any other bytes are some zone too.
    ///
    /// # Errors
    ///
    /// Fails if there are more than 2 KiB.
    pub fn from_bytes(encoded: Vec<u8>) -> Result<TimeZone, TimeZoneTooLarge> {
        if encoded.len() > BYTES_MAX {
            return Err(TimeZoneTooLarge);
        }
        Ok(TimeZone(Arc::new(Rules { encoded, decoded: OnceLock::new() })))
    }

    /// The encoded rules.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0.encoded
    }

    /// The offset at a Unix time, in seconds east of UTC.
    pub fn offset_at(&self, time: i64) -> i32 {
        let transitions = self.0.decoded.get_or_init(|| decode(self.as_bytes()));
        transitions[..transitions.partition_point(|it| it.start <= time)].last().map_or(0, |it| it.offset)
    }
}

/// Returns the transitions in ascending order, up to the first malformed one.
fn decode(mut encoded: &[u8]) -> Vec<Transition> {
    let mut history = History::default();
    let mut transitions = Vec::new();
    while let Ok((difference, rest)) = postcard::take_from_bytes::<Transition>(encoded) {
        let expected = history.expected();
        let transition = Transition {
            start: expected.start.saturating_add(difference.start).max(history.0[1].start),
            offset: expected.offset.saturating_add(difference.offset).clamp(-OFFSET_MAX, OFFSET_MAX),
        };
        history.push(transition);
        transitions.push(transition);
        encoded = rest;
    }
    transitions
}

impl PartialEq for TimeZone {
    fn eq(&self, other: &TimeZone) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl TryFrom<ByteBuf> for TimeZone {
    type Error = TimeZoneTooLarge;

    fn try_from(bytes: ByteBuf) -> Result<TimeZone, TimeZoneTooLarge> {
        TimeZone::from_bytes(bytes.into_vec())
    }
}

impl From<TimeZone> for ByteBuf {
    fn from(zone: TimeZone) -> ByteBuf {
        zone.as_bytes().to_vec().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_the_size_of_rules() {
        assert_eq!(TimeZone::sample(|_| 0).unwrap(), TimeZone::default());
        assert!(TimeZone::sample(|time| (time / (4 * DAY) % 2) as i32).is_err());
        assert!(postcard::from_bytes::<TimeZone>(&postcard::to_vec(&vec![0_u8; BYTES_MAX + 1]).unwrap()).is_err());
    }

    #[test]
    fn any_bytes_give_valid_offsets() {
        let mut state = 0;
        for _ in 0..1_000 {
            let bytes = (0..64).map(|_| crate::splitmix64(&mut state) as u8).collect();
            let zone = TimeZone::from_bytes(bytes).unwrap();
            assert!([0, END / 2, END].iter().all(|time| zone.offset_at(*time).abs() <= OFFSET_MAX));
            assert!(decode(zone.as_bytes()).is_sorted_by_key(|it| it.start));
        }
    }
}
