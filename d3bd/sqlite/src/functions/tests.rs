//! Tests that the replacement functions match SQLite's built-ins and charge for their work.

use std::ffi::CString;

use rusqlite::types::Value;
use rusqlite::{Connection, ffi};

use super::pattern::{Wildcards, matches};
use crate::limits::{self, ClientBucket, Meter};

/// Returns the work that is charged for `work`, in steps.
fn steps_of(work: impl FnOnce()) -> u64 {
    let measure = || {
        work();
        limits::steps()
    };
    Meter::read(ClientBucket::default(), || false).context().run(measure).0
}

#[track_caller]
fn check(connection: &Connection, sql: &str, expected: Value) {
    let found: Value = connection.query_row(&format!("SELECT {sql}"), [], |row| row.get(0)).unwrap();
    assert_eq!(found, expected, "{sql}");
}

fn integer(value: i64) -> Value {
    Value::Integer(value)
}

fn text(value: &str) -> Value {
    Value::Text(value.to_owned())
}

#[test]
fn like_and_glob() {
    let connection = Connection::open_in_memory().unwrap();
    for (sql, expected) in [
        ("'' LIKE ''", 1),
        ("'' LIKE '%'", 1),
        ("'a' LIKE ''", 0),
        ("'abc' LIKE 'ABC'", 1),
        ("'\u{e4}' LIKE '\u{c4}'", 0),
        ("'abcabd' LIKE '%ab_'", 1),
        ("'abcabd' LIKE '%abc'", 0),
        ("'aXbXc' LIKE 'a%x%c'", 1),
        ("'a%c' LIKE 'a!%c' ESCAPE '!'", 1),
        ("'abc' LIKE 'a!%c' ESCAPE '!'", 0),
        ("'xx%' LIKE '%!%' ESCAPE '!'", 1),
        ("'a' LIKE 'a!' ESCAPE '!'", 0),
        ("'a_c' LIKE 'a__c' ESCAPE '_'", 1),
        ("'abc' LIKE 'a%%c' ESCAPE '%'", 0),
        ("'a%c' LIKE 'a%%c' ESCAPE '%'", 1),
        ("'a\u{20ac}c' LIKE 'a_c'", 1),
        ("'12' LIKE 12", 1),
        ("'abc' GLOB 'A*'", 0),
        ("'abc' GLOB 'a*'", 1),
        ("'abc' GLOB 'a?c'", 1),
        ("'abc' GLOB '*[b-d]'", 1),
        ("'abc' GLOB '*[^b-d]'", 0),
        ("'a]c' GLOB 'a[]]c'", 1),
        ("'a-c' GLOB 'a[b-]c'", 1),
        ("'abc' GLOB 'a[b'", 0),
        ("'a*c' GLOB 'a[*]c'", 1),
    ] {
        check(&connection, sql, integer(expected));
    }
    check(&connection, "NULL LIKE 'a'", Value::Null);
    check(&connection, "'a' LIKE 'a' ESCAPE NULL", Value::Null);
    assert!(connection.query_row("SELECT 'a' LIKE 'a' ESCAPE 'ab'", [], |_| Ok(())).is_err());
}

/// All strings of up to `length_max` bytes over the given alphabet.
fn strings(bytes: &[u8], length_max: usize) -> Vec<Vec<u8>> {
    let mut strings = vec![Vec::new()];
    let mut from = 0;
    for _ in 0..length_max {
        let to = strings.len();
        for index in from..to {
            strings.extend(bytes.iter().map(|byte| [&strings[index][..], &[*byte]].concat()).collect::<Vec<_>>());
        }
        from = to;
    }
    strings
}

#[test]
fn patterns_match_like_sqlite_builtins() {
    let like = Wildcards { many: b'%', one: b'_', set: 0, ignores_case: 1 };
    let glob = Wildcards { many: b'*', one: b'?', set: b'[', ignores_case: 0 };
    let text = |text: Vec<u8>| CString::new(text).unwrap();
    let found: Vec<CString> = strings(b"aB\xc3\xa4", 4).into_iter().map(text).collect();
    for pattern in strings(b"ab\xc3%_!", 4).into_iter().map(text) {
        for found in &found {
            // SAFETY: both are C strings.
            let expected = unsafe { ffi::sqlite3_strlike(pattern.as_ptr(), found.as_ptr(), u32::from(b'!')) } == 0;
            let matches = matches(pattern.to_bytes(), found.to_bytes(), like, u32::from(b'!'));
            assert_eq!(matches, Ok(expected), "{found:?} LIKE {pattern:?}");
        }
    }
    for pattern in strings(b"aB*?[]^-", 4).into_iter().map(text) {
        for found in &found {
            // SAFETY: both are C strings.
            let expected = unsafe { ffi::sqlite3_strglob(pattern.as_ptr(), found.as_ptr()) } == 0;
            let matches = matches(pattern.to_bytes(), found.to_bytes(), glob, u32::from(b'['));
            assert_eq!(matches, Ok(expected), "{found:?} GLOB {pattern:?}");
        }
    }
}

#[test]
fn prefix_pattern_uses_index() {
    let connection = Connection::open_in_memory().unwrap();
    connection
        .execute_batch("CREATE TABLE t(a TEXT COLLATE NOCASE, b TEXT); CREATE INDEX i ON t(a); CREATE INDEX j ON t(b)")
        .unwrap();
    for filter in ["a LIKE 'abc%'", "b GLOB 'abc*'"] {
        let sql = format!("EXPLAIN QUERY PLAN SELECT 1 FROM t WHERE {filter}");
        let plan: String = connection.query_row(&sql, [], |row| row.get(3)).unwrap();
        assert!(plan.contains(">? AND"), "{plan}");
    }
}

#[test]
fn wildcards_do_not_recurse() {
    let like = Wildcards { many: b'%', one: b'_', set: 0, ignores_case: 1 };
    let pattern = "%a".repeat(1_000);
    let text = "a".repeat(1_000);
    let work = move || assert_eq!(matches(pattern.as_bytes(), text.as_bytes(), like, 0), Ok(true));
    // Too small for one stack frame per wildcard.
    std::thread::Builder::new().stack_size(32 << 10).spawn(work).unwrap().join().unwrap();
}

/// SQLite counts a call as one step. Any additional work must be charged, or the step limit would not hold.
#[test]
fn work_within_a_call_is_counted() {
    let connection = Connection::open_in_memory().unwrap();
    connection
        .execute_batch(
            "CREATE TABLE t AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200) SELECT
                 group_concat('x', '') AS x, group_concat('y', '') || 'x' AS set_x, group_concat('a', ' ') AS words,
                 json_group_object(i, i) AS object, hex(randomblob(40000)) AS long,
                 CAST(unhex('c2' || replace(group_concat('x', ''), 'x', '80')) AS TEXT) AS wide FROM n;
             CREATE VIRTUAL TABLE f USING fts5(x); INSERT INTO f SELECT words FROM t",
        )
        .unwrap();
    for (sql, steps_min) in [
        ("SELECT trim(x, set_x) FROM t", 10_000),
        ("SELECT unhex(x, set_x) FROM t", 10_000),
        ("SELECT x LIKE '%' || substr(x, 1, 100) || 'z' FROM t", 3_000),
        ("SELECT json_patch(object, object) FROM t", 40_000),
        ("SELECT json_patch('{}', object) FROM t", 40_000),
        ("SELECT json_extract(object, '$.\"\\n' || x || '\"') FROM t", 500),
        ("SELECT trim(x, wide || 'x') FROM t", 2_000),
        ("SELECT unhex(x, wide || 'x') FROM t", 2_000),
        ("SELECT replace(x, 'x', wide) LIKE '%' || printf('%.20c', '_') || 'z' FROM t", 40_000),
        ("SELECT long || 'x' < long || 'y' FROM t", 1_000),
        ("SELECT count(*) FROM t, f WHERE f MATCH words", 2_000),
        ("SELECT snippet(f, 0, '', '', '', 10) FROM f WHERE f MATCH 'a'", 10_000),
    ] {
        let steps = steps_of(|| connection.query_row(sql, [], |_| Ok(())).unwrap());
        assert!(steps >= steps_min, "{sql}: {steps}");
    }
    connection.execute_batch("CREATE VIRTUAL TABLE old USING fts4(x); INSERT INTO old SELECT words FROM t").unwrap();
    // Each pair of calls differs only in how often it visits the same data.
    let ors = |count| vec!["a"; count].join(" OR ");
    let near = |count| format!("NEAR({})", vec!["a"; count].join(" "));
    for (sql, few, many) in [
        ("SELECT bm25(f) FROM f(?)", ors(1), ors(40)),
        ("SELECT rowid FROM f(?)", near(2), near(40)),
        ("SELECT offsets(old) FROM old WHERE old MATCH ?", ors(1), ors(40)),
        ("SELECT snippet(old) FROM old WHERE old MATCH ?", ors(1), ors(40)),
        ("SELECT matchinfo(old, ?) FROM old WHERE old MATCH 'a'", "y".to_owned(), "y".repeat(400)),
        ("SELECT path FROM json_tree('{\"' || ?1 || '\":1}', '$.\"' || ?1 || '\"')", "a".to_owned(), ".".repeat(400)),
    ] {
        let steps = |argument| steps_of(|| connection.query_row(sql, [argument], |_| Ok(())).unwrap());
        let (few, many) = (steps(few), steps(many));
        assert!(many > few + 1_500, "{sql}: {few} and {many}");
    }
    // The running time of these does not depend on the needle's length.
    for sql in ["SELECT instr(x, substr(x, 2) || 'z') FROM t", "SELECT replace(x, substr(x, 2) || 'z', '') FROM t"] {
        let steps = steps_of(|| connection.query_row(sql, [], |_| Ok(())).unwrap());
        assert!(steps < 1_000, "{sql}: {steps}");
    }
}

#[test]
fn unavailable_functions_fail_without_an_authorizer() {
    let connection = Connection::open_in_memory().unwrap();
    for call in ["fts3_tokenizer('simple')", "fts5_locale('en', 'x')", "sqlite_log(0, 'x')", "load_extension('x')"] {
        let error = connection.query_row(&format!("SELECT {call}"), [], |_| Ok(())).unwrap_err().to_string();
        assert!(error.contains("not available") || error.contains("not authorized"), "{call}: {error}");
    }
}

#[test]
fn instr_and_replace() {
    let connection = Connection::open_in_memory().unwrap();
    for (sql, expected) in [
        ("instr('abcabc', 'ca')", 3),
        ("instr('abc', '')", 1),
        ("instr('', 'a')", 0),
        ("instr('\u{20ac}\u{e4}bc', 'b')", 3),
        ("instr(x'e282ac62', x'62')", 4),
        ("instr(x'e282ac62', 'b')", 2),
        ("instr('\u{20ac}b', x'82')", 0),
        ("instr(1234, 3)", 3),
    ] {
        check(&connection, sql, integer(expected));
    }
    check(&connection, "instr(NULL, 'a')", Value::Null);
    for (sql, expected) in [
        ("replace('aaaa', 'aa', 'b')", "bb"),
        ("replace('aaa', 'aa', 'b')", "ba"),
        ("replace('abc', '', 'x')", "abc"),
        ("replace('abc', 'b', '')", "ac"),
        ("replace('abc', 'b', 'long')", "alongc"),
        ("replace(1213, 1, 'x')", "x2x3"),
    ] {
        check(&connection, sql, text(expected));
    }
    check(&connection, "replace('a', 'a', NULL)", Value::Null);
    check(&connection, "typeof(replace(12, 3, 4))", text("text"));
}

#[test]
fn trim_and_unhex() {
    let connection = Connection::open_in_memory().unwrap();
    for (sql, expected) in [
        ("trim('  a b  ')", "a b"),
        ("ltrim('  a ')", "a "),
        ("rtrim('  a ')", "  a"),
        ("trim('xyaxyxbyx', 'xy')", "axyxb"),
        ("trim('\u{20ac}a\u{20ac}', '\u{20ac}')", "a"),
        ("trim('aaa', 'a')", ""),
        ("trim('aaa', '')", "aaa"),
    ] {
        check(&connection, sql, text(expected));
    }
    check(&connection, "trim(NULL, 'a')", Value::Null);
    check(&connection, "trim('a', NULL)", Value::Null);
    check(&connection, "unhex('4142')", Value::Blob(b"AB".to_vec()));
    check(&connection, "unhex('')", Value::Blob(Vec::new()));
    check(&connection, "unhex('41-42 ', ' -')", Value::Blob(b"AB".to_vec()));
    check(&connection, "unhex('4-142', '-')", Value::Null);
    check(&connection, "unhex('414')", Value::Null);
    check(&connection, "unhex('41 42')", Value::Null);
}

#[test]
fn math_functions_use_portable_libm() {
    let connection = Connection::open_in_memory().unwrap();
    for (sql, bits) in [
        ("ln(0.7)", libm::log(0.7)),
        ("exp(1.1)", libm::exp(1.1)),
        ("pow(1.1, 2.3)", libm::pow(1.1, 2.3)),
        ("sin(1e22)", libm::sin(1e22)),
    ] {
        let found: f64 = connection.query_row(&format!("SELECT {sql}"), [], |row| row.get(0)).unwrap();
        assert_eq!(found.to_bits(), bits.to_bits(), "{sql}");
    }
}

/// Functions that are not charged: they cost about one VDBE step, belong to virtual tables, or cannot be called at all.
#[rustfmt::skip]
const CHEAP: &[&str] = &[
    "abs", "acos", "acosh", "asin", "asinh", "atan", "atan2", "atanh", "bm25", "ceil", "ceiling", "changes",
    "coalesce", "cos", "cosh", "degrees", "exp", "floor", "fts3_tokenizer", "fts5", "fts5_get_locale",
    "fts5_insttoken", "fts5_locale", "fts5_source_id", "geopoly_debug", "highlight", "if", "ifnull", "iif", "last_insert_rowid",
    "likelihood", "likely", "ln", "load_extension", "log", "log10", "log2", "match", "matchinfo", "max", "min",
    "mod", "nullif", "offsets", "optimize", "pi", "pow", "power", "radians", "random", "randomblob", "rtreecheck",
    "rtreedepth", "rtreenode", "sign", "sin", "sinh", "snippet", "sqlite_compileoption_get",
    "sqlite_compileoption_used", "sqlite_log", "sqlite_source_id", "sqlite_version", "sqrt", "subtype", "tan",
    "tanh", "total_changes", "trunc", "typeof", "unlikely", "zeroblob",
];

/// A new SQLite version may add functions that must be charged.
#[test]
fn every_expensive_function_is_charged() {
    let connection = Connection::open_in_memory().unwrap();
    let mut functions = connection
        .prepare("SELECT DISTINCT name, narg FROM pragma_function_list WHERE type = 's' ORDER BY name")
        .unwrap();
    let functions = functions.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).unwrap();
    let functions: Vec<(String, i64)> = functions.collect::<rusqlite::Result<_>>().unwrap();
    let mut wrong = Vec::new();
    for (name, count) in functions {
        let steps = steps_of(|| {
            for count in if count < 0 { 0..=4 } else { count..=count } {
                let arguments = vec!["'1'"; usize::try_from(count).unwrap()].join(", ");
                // Some arguments cause errors, but the call is still charged.
                let _ = connection.query_row(&format!("SELECT \"{name}\"({arguments})"), [], |_| Ok(()));
            }
        });
        if (steps == 0) != CHEAP.contains(&name.as_str()) {
            wrong.push(name);
        }
    }
    wrong.dedup();
    assert!(wrong.is_empty(), "{wrong:?}");
}
