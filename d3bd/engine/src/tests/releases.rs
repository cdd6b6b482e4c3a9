//! Tracks behavior differences between SQLite versions. When the bundled version changes, these tests fail until
//! `docs/operations/sqlite-upgrades.md` documents the differences.

use std::collections::BTreeMap;

use rusqlite::Connection;
use xxhash_rust::xxh3::Xxh3;

use super::*;

#[test]
fn docs_match_bundled_sqlite_version() {
    let table =
        include_str!("../../../../docs/operations/sqlite-upgrades.md").lines().filter(|line| line.starts_with("| "));
    let rows: Vec<Vec<&str>> =
        table.map(|line| line.split('|').skip(1).map(|cell| cell.trim_matches([' ', '`'])).collect()).collect();
    let column = rows[0]
        .iter()
        .position(|release| *release == rusqlite::version())
        .expect("the table has a column for the bundled SQLite version");
    let mut lab = Lab::with_database("shop");
    for row in &rows[1..] {
        let expected = row[1..=column].iter().rfind(|cell| !cell.is_empty()).unwrap();
        let found = lab.value("shop", &format!("SELECT quote((SELECT {}))", row[0]));
        assert_eq!(found, Value::Text((*expected).to_owned()), "{}", row[0]);
    }
}

const ARGUMENTS: &str = r#"(NULL), (0), (-1), (2), (0.1 + 0.2), (2.5), (1e300), (''), ('Abc'), ('12.5e1x'), (x'4142'), ('%.20f %s'),
    ('2024-02-29 12:34:56.789'), ('2024-01-31 24:00'), ('+24:00'), ('+1 month'), ('weekday 1'), ('{"a":[1,2.50,null]}'), ('$.a[1]')"#;

/// One line per deterministic function: its name, and a digest of its results for all combinations of up to three
/// arguments.
fn digests() -> String {
    let connection = Connection::open_in_memory().unwrap();
    let mut values = connection.prepare(&format!("VALUES {ARGUMENTS}")).unwrap();
    let values: Vec<rusqlite::types::Value> = values.query_map([], |row| row.get(0)).unwrap().flatten().collect();
    let sql = "SELECT name FROM pragma_function_list WHERE type = 's' AND flags & 2048 AND name NOT LIKE '%source_id'";
    let mut names = connection.prepare(sql).unwrap();
    let mut all: BTreeMap<String, Xxh3> =
        names.query_map([], |row| Ok((row.get(0)?, Xxh3::new()))).unwrap().flatten().collect();
    for (name, hasher) in &mut all {
        // With one argument, strftime() reads the clock.
        for count in if name == "strftime" { 2..=3 } else { 1..=3 } {
            let call = format!("SELECT \"{name}\"({})", vec!["?"; count as usize].join(", "));
            let Ok(mut call) = connection.prepare(&call) else { continue };
            for number in 0..values.len().pow(count) {
                let arguments = (0..count).map(|position| &values[number / values.len().pow(position) % values.len()]);
                let result =
                    call.query_row(rusqlite::params_from_iter(arguments), |row| Ok(format!("{:?}", row.get_ref(0)?)));
                hasher.update(result.unwrap_or_else(|error| error.to_string()).as_bytes());
            }
        }
    }
    all.iter().map(|(name, hasher)| format!("{name} {:016x}\n", hasher.digest())).collect()
}

#[test]
fn function_results_match_recorded_digests() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/releases.txt");
    let found = digests();
    if std::env::var_os("D3B_WRITE_RESULTS").is_some() {
        std::fs::write(path, &found).unwrap();
    }
    let recorded = std::fs::read_to_string(path).unwrap();
    let changed = found.lines().filter(|line| !recorded.lines().any(|known| known == *line));
    let changed: Vec<&str> = changed.filter_map(|line| line.split(' ').next()).collect();
    assert!(
        changed.is_empty(),
        "document how {changed:?} changed in docs/operations/sqlite-upgrades.md, then rerun with \
         D3B_WRITE_RESULTS=1"
    );
}
