//! SQLite keywords and identifier quoting.

use std::sync::LazyLock;

use super::{TokenKind, tokens};

const WORDS: &str = "\
    ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE AND AS ASC ATTACH AUTOINCREMENT BEFORE BEGIN BETWEEN BY CASCADE \
    CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS CURRENT CURRENT_DATE CURRENT_TIME \
    CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE DESC DETACH DISTINCT DO DROP EACH ELSE END ESCAPE \
    EXCEPT EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL FILTER FIRST FOLLOWING FOR FOREIGN FROM FULL GENERATED GLOB GROUP \
    GROUPS HAVING IF IGNORE IMMEDIATE IN INDEX INDEXED INITIALLY INNER INSERT INSTEAD INTERSECT INTO IS ISNULL JOIN \
    KEY LAST LEFT LIKE LIMIT MATCH MATERIALIZED NATURAL NO NOT NOTHING NOTNULL NULL NULLS OF OFFSET ON OR ORDER \
    OTHERS OUTER OVER PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY RAISE RANGE RECURSIVE REFERENCES REGEXP REINDEX \
    RELEASE RENAME REPLACE RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS SAVEPOINT SELECT SET TABLE TEMP TEMPORARY THEN \
    TIES TO TRANSACTION TRIGGER UNBOUNDED UNION UNIQUE UPDATE USING VACUUM VALUES VIEW VIRTUAL WHEN WHERE WINDOW \
    WITH WITHOUT";

/// Sorted, for binary search.
pub static KEYWORDS: LazyLock<Vec<&str>> = LazyLock::new(|| WORDS.split(' ').collect());

/// Returns true if `word` is a keyword, ignoring case.
pub fn is_keyword(word: &str) -> bool {
    KEYWORDS.binary_search(&word.to_ascii_uppercase().as_str()).is_ok()
}

/// Quotes an identifier if necessary.
pub fn quoted_if_needed(name: &str) -> String {
    let mut parts = tokens(name);
    let plain = parts.next().is_some_and(|token| token.kind == TokenKind::Word) && parts.next().is_none();
    if plain && !is_keyword(name) { name.to_owned() } else { super::quoted_name(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_are_sorted() {
        assert!(KEYWORDS.is_sorted());
        assert!(is_keyword("select"));
    }

    #[test]
    fn names_are_quoted_if_necessary() {
        for (name, expected) in [
            ("a_1", "a_1"),
            ("a b", "\"a b\""),
            ("order", "\"order\""),
            ("1", "\"1\""),
            ("", "\"\""),
            ("a\"", "\"a\"\"\""),
        ] {
            assert_eq!(quoted_if_needed(name), expected);
        }
    }
}
