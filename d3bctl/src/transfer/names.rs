//! Maps media file IDs to local file names.

use d3b::Digest;

/// Maximum name length. File systems allow 255 bytes, and a suffix such as `.part` must still fit.
const NAME_BYTES_MAX: usize = 240;

/// Returns a safe file name for an ID. IDs can be any text, such as `a/b`, `..` or `C:\x`, but the name never escapes
/// the directory, and distinct IDs map to distinct names. Unsafe characters become `%XX`.
pub fn file_name(file_id: &str) -> String {
    let mut name = String::with_capacity(file_id.len());
    for (index, c) in file_id.char_indices() {
        let hidden = index == 0 && c == '.';
        let plain = c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | ' ' | '+' | ',' | '=' | '@' | '(' | ')');
        if plain && !hidden {
            name.push(c);
        } else {
            name.extend(c.to_string().bytes().map(|byte| format!("%{byte:02X}")));
        }
    }
    if name.len() <= NAME_BYTES_MAX {
        return name;
    }
    // Truncate long names, and append the ID's digest to keep them unique.
    let digest = Digest::of(file_id.as_bytes()).to_string();
    let suffix = format!("~{}", &digest[..32]);
    d3b::truncate_bytes(&name, NAME_BYTES_MAX - suffix.len()).to_owned() + &suffix
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::{Component, Path};

    use super::*;

    #[track_caller]
    fn check(file_id: &str, expected: &str) {
        assert_eq!(file_name(file_id), expected);
    }

    #[test]
    fn simple_ids_are_unchanged() {
        check("cat.jpg", "cat.jpg");
        check("K\u{e4}tzchen (2).jpg", "K\u{e4}tzchen (2).jpg");
        check("a-b_c+d", "a-b_c+d");
    }

    #[test]
    fn ids_never_leave_the_directory() {
        check("..", "%2E.");
        check(".", "%2E");
        check("../../etc/passwd", "%2E.%2F..%2Fetc%2Fpasswd");
        check("/etc/passwd", "%2Fetc%2Fpasswd");
        check("a\\b", "a%5Cb");
        check("C:x", "C%3Ax");
        check(".bashrc", "%2Ebashrc");
        check("50%2F", "50%252F");
        check("a\u{202e}b", "a%E2%80%AEb");
        for id in ["..", ".", "/", "//", "a/..", "../a", "\\..", "~", "%", "%2E", "-rf", " "] {
            let name = file_name(id);
            let components: Vec<_> = Path::new(&name).components().collect();
            assert!(matches!(components.as_slice(), [Component::Normal(_)]), "{id:?} becomes {name:?}");
        }
    }

    #[test]
    fn distinct_ids_have_distinct_names() {
        let long = "\u{1f600}".repeat(63);
        let ids =
            ["a/b", "a%2Fb", "a%2fb", "a_b", "A/b", long.as_str(), &long[..248], &"/".repeat(255), &"/".repeat(254)];
        let names: BTreeSet<String> = ids.iter().map(|id| file_name(id)).collect();
        assert_eq!(names.len(), ids.len());
        assert!(names.iter().all(|name| name.len() <= NAME_BYTES_MAX), "{names:?}");
    }
}
