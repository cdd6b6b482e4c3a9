//! The weighted operation mix of a d3bd workload.

use std::fmt;
use std::str::FromStr;

use super::work::WorkKind;
use OperationKind::{Batch, Insert, KeyedInsert, MediaGet, MediaPut, Read, StaleRead, Tpcb, Update};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    /// Inserts a row without an idempotency key.
    Insert,
    /// Inserts a row with an idempotency key, so the request can be retried.
    KeyedInsert,
    /// Inserts several rows in one atomic operation.
    Batch,
    /// Updates a row by its primary key.
    Update,
    /// Reads a row by its primary key, linearizably.
    Read,
    /// Reads a row by its primary key, with `level=stale`.
    StaleRead,
    MediaPut,
    MediaGet,
    /// An interactive transaction, see [`super::tpcb`].
    Tpcb,
}

impl OperationKind {
    pub const ALL: [OperationKind; 9] = [Insert, KeyedInsert, Batch, Update, Read, StaleRead, MediaPut, MediaGet, Tpcb];

    pub fn name(self) -> &'static str {
        match self {
            Insert => "insert",
            KeyedInsert => "keyed-insert",
            Batch => "batch",
            Update => "update",
            Read => "read",
            StaleRead => "stale-read",
            MediaPut => "media-put",
            MediaGet => "media-get",
            Tpcb => "tpcb",
        }
    }

    pub fn writes(self) -> bool {
        match self {
            Insert | KeyedInsert | Batch | Update | MediaPut | Tpcb => true,
            Read | StaleRead | MediaGet => false,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mix {
    /// Never empty. Each kind appears at most once, with a weight of at least 1.
    parts: Vec<(OperationKind, u32)>,
    total: u32,
}

impl Mix {
    pub fn has(&self, kind: OperationKind) -> bool {
        self.parts.iter().any(|(part, _)| *part == kind)
    }

    pub fn kinds(&self) -> Vec<WorkKind> {
        self.parts.iter().map(|(kind, _)| WorkKind { name: kind.name(), writes: kind.writes() }).collect()
    }

    /// Picks a kind using `random`, and returns it with its index.
    pub fn choose(&self, random: u64) -> (usize, OperationKind) {
        let mut left = random % u64::from(self.total);
        for (index, (kind, weight)) in self.parts.iter().enumerate() {
            match left.checked_sub(u64::from(*weight)) {
                Some(rest) => left = rest,
                None => return (index, *kind),
            }
        }
        unreachable!("the weights add up to the total")
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = self.parts.iter().map(|(kind, weight)| format!("{}={weight}", kind.name())).collect();
        if let [(only, _)] = self.parts[..] { f.write_str(only.name()) } else { f.write_str(&parts.join(",")) }
    }
}

impl FromStr for Mix {
    type Err = String;

    fn from_str(text: &str) -> Result<Mix, String> {
        let mut parts: Vec<(OperationKind, u32)> = Vec::new();
        for part in text.split(',') {
            let (name, weight) = part.split_once('=').unwrap_or((part, "1"));
            let kind = OperationKind::ALL.into_iter().find(|kind| kind.name() == name).ok_or_else(|| {
                let names: Vec<&str> = OperationKind::ALL.iter().map(|kind| kind.name()).collect();
                format!("unknown operation {name:?}; expected one of {}", names.join(", "))
            })?;
            let weight = weight.parse().ok().filter(|weight| (1..=1_000_000).contains(weight));
            let weight = weight.ok_or_else(|| format!("{part}: the weight must be between 1 and 1,000,000"))?;
            if parts.iter().any(|(other, _)| *other == kind) {
                return Err(format!("duplicate operation {name}"));
            }
            parts.push((kind, weight));
        }
        let total = parts.iter().map(|(_, weight)| weight).sum();
        Ok(Mix { parts, total })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip() {
        for text in ["insert", "insert=1,read=9", "media-put=2,media-get=1,stale-read=7"] {
            assert_eq!(text.parse::<Mix>().unwrap().to_string(), text);
        }
        assert_eq!("read,insert".parse::<Mix>().unwrap().to_string(), "read=1,insert=1");
        for text in ["", "insert=0", "insert,insert", "select", "insert=x", "insert,"] {
            assert!(text.parse::<Mix>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn kinds_are_chosen_by_their_weights() {
        let mix: Mix = "insert=1,read=9".parse().unwrap();
        let inserts = (0..1_000).filter(|random| mix.choose(*random) == (0, Insert)).count();
        assert_eq!(inserts, 100);
        assert!(mix.has(Read) && !mix.has(Update));
    }
}
