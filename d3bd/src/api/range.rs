//! Range requests and entity tags ([RFC 9110](https://www.rfc-editor.org/rfc/rfc9110)).

/// The part of a file that a request selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selected {
    Whole,
    /// A non-empty range, possibly covering the whole file.
    Part {
        offset: u64,
        length: u64,
    },
    /// The range is outside the file.
    Unsatisfiable,
}

/// Parses a `Range` header. Unrecognized headers are ignored, as the RFC requires, and so are multiple ranges.
pub(crate) fn select(header: Option<&str>, size: u64) -> Selected {
    let range = header.and_then(|header| header.trim().strip_prefix("bytes=")?.split_once('-'));
    let Some((first, last)) = range.map(|(first, last)| (first.trim(), last.trim())) else { return Selected::Whole };
    match (number(first), number(last)) {
        (Some(offset), _) if offset >= size && (last.is_empty() || number(last) >= Some(offset)) => {
            Selected::Unsatisfiable
        }
        (Some(offset), Some(last)) if last >= offset => {
            Selected::Part { offset, length: last.min(size - 1) - offset + 1 }
        }
        (Some(offset), None) if last.is_empty() => Selected::Part { offset, length: size - offset },
        (None, Some(suffix)) if first.is_empty() => {
            let length = suffix.min(size);
            if length == 0 { Selected::Unsatisfiable } else { Selected::Part { offset: size - length, length } }
        }
        (Some(_) | None, Some(_) | None) => Selected::Whole,
    }
}

fn number(text: &str) -> Option<u64> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) { None } else { text.parse().ok() }
}

/// Whether an entity tag list, as in `If-None-Match`, contains `tag` or `*`. Weak and strong tags compare equal,
/// because d3b's tags are content digests.
pub(crate) fn matches(header: &str, tag: &str) -> bool {
    header.split(',').map(str::trim).any(|item| item == "*" || item.strip_prefix("W/").unwrap_or(item) == tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(header: &str, size: u64, expected: Selected) {
        assert_eq!(select(Some(header), size), expected, "{header} of {size}");
    }

    fn part(offset: u64, length: u64) -> Selected {
        Selected::Part { offset, length }
    }

    #[test]
    fn selects_ranges() {
        assert_eq!(select(None, 10), Selected::Whole);
        check("bytes=0-0", 10, part(0, 1));
        check("bytes=2-5", 10, part(2, 4));
        check("bytes=2-", 10, part(2, 8));
        check("bytes=2-99", 10, part(2, 8));
        check("bytes=-3", 10, part(7, 3));
        check("bytes=-99", 10, part(0, 10));
        check("bytes=10-", 10, Selected::Unsatisfiable);
        check("bytes=10-20", 10, Selected::Unsatisfiable);
        check("bytes=-0", 10, Selected::Unsatisfiable);
        check("bytes=0-", 0, Selected::Unsatisfiable);
        check("bytes=-5", 0, Selected::Unsatisfiable);
        check("bytes=18446744073709551615-", 10, Selected::Unsatisfiable);
    }

    #[test]
    fn ignores_unrecognized_ranges() {
        for header in [
            "bytes=5-2",
            "bytes=19-3",
            "bytes=0-1,3-4",
            "lines=1-2",
            "bytes=",
            "bytes=-",
            "bytes=a-b",
            "bytes=99999999999999999999-",
        ] {
            check(header, 10, Selected::Whole);
        }
    }

    #[test]
    fn matches_entity_tags() {
        assert!(matches("\"a\", W/\"b\"", "\"b\""));
        assert!(matches("*", "\"b\""));
        assert!(!matches("\"a\"", "\"b\""));
    }
}
