//! Errors of [postcard](https://postcard.rs/wire/1.1/), the encoding of the log and of messages between replicas.

use postcard::{DecodeError, DeserializerError, UnexpectedEnd};

/// Why a value cannot be decoded. postcard's own messages are the names of its variants, such as "Pop".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// The input ends within the value.
    #[error("unexpected end of input")]
    Truncated,
    /// The input is not a value of the expected type.
    #[error("invalid value")]
    Invalid,
}

impl From<DeserializerError<UnexpectedEnd, !>> for EncodingError {
    fn from(error: DeserializerError<UnexpectedEnd, !>) -> EncodingError {
        match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => EncodingError::Truncated,
            _ => EncodingError::Invalid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tells_truncated_input_from_invalid_input() {
        let message = |bytes| EncodingError::from(postcard::from_bytes::<(bool, u8)>(bytes).unwrap_err()).to_string();
        assert_eq!(message(&[1]), "unexpected end of input");
        assert_eq!(message(&[2, 0]), "invalid value");
    }
}
