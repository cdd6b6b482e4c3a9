//! Bounded-size summaries of log entries, for listings.

use super::LogEntryInfo;
use crate::sql;

/// Maximum number of statements in a summary.
pub const SHORT_STATEMENTS_MAX: usize = 10;
/// Maximum length of each statement in a summary, in bytes.
const SHORT_TEXT_BYTES_MAX: usize = 1_000;

/// Idempotency key prefix for import batches. It is followed by an import ID of [`IMPORT_ID_BYTES`] bytes.
pub const IMPORT_KEY: &str = "import-";
/// Length of an import ID.
pub const IMPORT_ID_BYTES: usize = 32;
/// Length of the first part of an import ID, which is the same for all imports of one file into one table.
pub const IMPORT_FILE_ID_BYTES: usize = 16;

impl LogEntryInfo {
    /// Adds a statement, truncated if it is long.
    pub fn add_short(&mut self, sql: &str) {
        self.truncated |= sql.len() > SHORT_TEXT_BYTES_MAX;
        self.sql.push(crate::shortened_bytes(sql, SHORT_TEXT_BYTES_MAX));
    }

    /// Adds `count` occurrences of a statement. Statements that perform the same operation on the same table are
    /// aggregated.
    pub fn count(&mut self, sql: &str, count: u64) {
        self.truncated = true;
        *self.statements.get_or_insert(0) += count;
        let common = head(sql);
        let wanted = crate::truncate_bytes(common, SHORT_TEXT_BYTES_MAX);
        match self.sql.iter().position(|known| crate::truncate_bytes(head(known), SHORT_TEXT_BYTES_MAX) == wanted) {
            Some(index) => {
                if self.counts[index] == 1 {
                    self.sql[index] = crate::shortened_bytes(common, SHORT_TEXT_BYTES_MAX);
                }
                self.counts[index] += count;
            }
            None if self.sql.len() < SHORT_STATEMENTS_MAX => {
                self.sql.push(crate::shortened_bytes(if count == 1 { sql } else { common }, SHORT_TEXT_BYTES_MAX));
                self.counts.push(count);
            }
            None => {}
        }
    }

    /// Returns true if this entry may be part of a bulk load.
    pub fn is_bulk(&self) -> bool {
        self.import().is_some() || self.repeated().next().is_some()
    }

    /// Merges this entry into the line for the same bulk load, and returns false if there is none. `lines` must be
    /// sorted by slot, in either direction, with this entry next in order.
    ///
    /// Import batches are matched by idempotency key. Other entries match if they repeat the same statement with no
    /// intervening entry for the same database.
    pub fn join(&self, lines: &mut [LogEntryInfo]) -> bool {
        if !self.is_bulk() || self.change.is_some() {
            return false;
        }
        let is_alike = |line: &LogEntryInfo| {
            (&line.kind, &line.account, &line.state, &line.outcome, &line.change, line.dropped, line.import())
                == (&self.kind, &self.account, &self.state, &self.outcome, &self.change, self.dropped, self.import())
        };
        let repeats_same = |line: &LogEntryInfo| line.repeated().any(|sql| self.repeated().any(|own| own == sql));
        let mut of_database = lines.iter_mut().rev().filter(|line| line.db == self.db);
        let found = match self.import() {
            Some(_) => of_database.find(|line| is_alike(line)),
            None => of_database.next().filter(|line| is_alike(line) && repeats_same(line)),
        };
        let Some(line) = found else { return false };
        *line = if line.slot < self.slot { line.followed_by(self) } else { self.followed_by(line) };
        true
    }

    fn followed_by(&self, later: &LogEntryInfo) -> LogEntryInfo {
        let mut both = LogEntryInfo {
            last_slot: later.last_slot.or(Some(later.slot)),
            key: self.import().map(str::to_owned),
            fingerprint: later.fingerprint.clone(),
            sql: Vec::new(),
            args: Vec::new(),
            counts: Vec::new(),
            ..self.clone()
        };
        let mut statements = 0;
        for part in [self, later] {
            for (index, sql) in part.sql.iter().enumerate() {
                both.count(sql, part.counts.get(index).copied().unwrap_or(1));
            }
            statements += part.statements.unwrap_or(part.sql.len() as u64);
        }
        LogEntryInfo { statements: Some(statements), ..both }
    }

    /// Returns the key prefix common to all batches of an import.
    fn import(&self) -> Option<&str> {
        let (shared, rest) = self.key.as_ref()?.split_at_checked(IMPORT_KEY.len() + IMPORT_ID_BYTES)?;
        let is_id = shared.strip_prefix(IMPORT_KEY)?.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_id && (rest.is_empty() || rest.starts_with('-'))).then_some(shared)
    }

    /// Returns the items in `sql` that represent several statements.
    fn repeated(&self) -> impl Iterator<Item = &String> {
        self.sql.iter().zip(&self.counts).filter(|(_, count)| **count > 1).map(|(sql, _)| sql)
    }
}

/// Returns a DML statement up to and including its table name. Other statements are returned unchanged.
fn head(sql: &str) -> &str {
    const BEFORE_TABLE: [&str; 8] = ["INTO", "FROM", "OR", "REPLACE", "IGNORE", "ABORT", "FAIL", "ROLLBACK"];
    let mut tokens = sql::significant_tokens(sql);
    let verb = tokens.next().filter(|verb| verb.is_any(&["INSERT", "REPLACE", "UPDATE", "DELETE"]));
    let mut table = tokens.find(|token| !token.is_any(&BEFORE_TABLE));
    // A name followed by a dot is the schema.
    if tokens.next().is_some_and(|token| token.text == ".") {
        table = tokens.next();
    }
    verb.zip(table).and_then(|(verb, table)| sql::span(sql, &[verb, table])).map_or(sql, |span| &sql[span])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(slot: u64, db: &str, key: Option<&str>, statements: &[(&str, u64)]) -> LogEntryInfo {
        let db = Some(db.to_owned());
        let key = key.map(str::to_owned);
        let mut entry = LogEntryInfo { slot, db, key, ..LogEntryInfo::default() };
        statements.iter().for_each(|(sql, count)| entry.count(sql, *count));
        entry
    }

    /// Returns the first slot, last slot and statement count of each line, and checks that the direction does not
    /// matter.
    fn grouped(entries: &[LogEntryInfo]) -> Vec<(u64, Option<u64>, Option<u64>)> {
        let group = |entries: Vec<&LogEntryInfo>| {
            let mut lines = Vec::new();
            for entry in entries {
                if !entry.join(&mut lines) {
                    lines.push(entry.clone());
                }
            }
            lines.sort_by_key(|line| line.slot);
            lines
        };
        let lines = group(entries.iter().collect());
        assert_eq!(lines, group(entries.iter().rev().collect()));
        lines.iter().map(|line| (line.slot, line.last_slot, line.statements)).collect()
    }

    #[test]
    fn head_ends_at_table_name() {
        assert_eq!(
            head("/* a */ insert or ignore into main.\"a b\"(x) values(1)"),
            "insert or ignore into main.\"a b\""
        );
        assert_eq!(head("UPDATE toys SET x = 1"), "UPDATE toys");
        for whole in ["DELETE FROM toys", "SELECT 1 FROM toys", "INSERT INTO", "UPDATE main.", ""] {
            assert_eq!(head(whole), whole);
        }
    }

    #[test]
    fn aggregates_statements_by_table() {
        let mut entry = entry(1, "shop", None, &[("DELETE FROM a WHERE x", 1)]);
        for number in 0..100 {
            entry.count(&format!("INSERT INTO a VALUES({number})"), 1);
            entry.count(&format!("SELECT {number}, '{}'", "é".repeat(number * 100)), 1);
        }
        assert_eq!(entry.sql[..2], ["DELETE FROM a WHERE x", "INSERT INTO a"]);
        assert_eq!((entry.counts, entry.statements), (vec![1, 100, 1, 1, 1, 1, 1, 1, 1, 1], Some(201)));
        assert!(entry.sql.iter().all(|sql| sql.len() <= SHORT_TEXT_BYTES_MAX + "...".len()));
    }

    #[test]
    fn groups_interleaved_import_batches() {
        let batch = |slot, id: &str, rows| {
            let key = format!("{IMPORT_KEY}{}-{slot}-0", id.repeat(IMPORT_ID_BYTES));
            entry(slot, "shop", Some(&key), &[("INSERT INTO toys VALUES(?)", rows)])
        };
        let rejected = LogEntryInfo { outcome: Some("constraint".to_owned()), ..batch(3, "a", 9_000) };
        let other = entry(2, "shop", None, &[("DELETE FROM t", 1)]);
        let entries = [batch(1, "a", 9_000), other, rejected, batch(4, "a", 1), batch(5, "b", 9_000)];
        let expected = [(1, Some(4), Some(9_001)), (2, None, Some(1)), (3, None, Some(9_000)), (5, None, Some(9_000))];
        assert_eq!(grouped(&entries), expected);
    }

    #[test]
    fn groups_consecutive_repeats_per_database() {
        let fill = |slot, db, table: &str| entry(slot, db, None, &[(&format!("INSERT INTO {table} VALUES(?)"), 50)]);
        let entries = [fill(1, "a", "t"), fill(2, "b", "t"), fill(3, "a", "t"), fill(4, "a", "u"), fill(5, "a", "t")];
        let expected = [(1, Some(3), Some(100)), (2, None, Some(50)), (4, None, Some(50)), (5, None, Some(50))];
        assert_eq!(grouped(&entries), expected);
    }
}
