//! The kind of a statement, determined once from its leading tokens.
//!
//! This routes a statement: to a reader or the log, to the session or to SQLite. SQLite decides whether it is valid and
//! what it touches. The grammar is that of <https://sqlite.org/lang.html>.

use derive_more::{Deref, Display, Into};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

use super::alter::{Alteration, ColumnChange};
use super::lexer::{SqlToken, TokenKind, significant_tokens};
use super::pragma::{OptimizeMask, Pragma};
use super::split::rest_of_statement;
use super::{RESTORE_TEMPORARY, SAVE_TEMPORARY};

/// The text of one statement, with its [`StatementInfo`]. It is serialized as the text alone.
#[derive(derive_more::Debug, Display, Deref, Into, Clone, PartialEq, Eq, Deserialize)]
#[debug("{text:?}")]
#[display("{text}")]
#[serde(from = "String")]
pub struct Sql {
    #[deref(forward)]
    #[into]
    text: String,
    info: StatementInfo,
}

/// Carries temporary objects from one transaction to the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TemporaryCommand {
    /// See [`SAVE_TEMPORARY`].
    Save,
    /// See [`RESTORE_TEMPORARY`].
    Restore,
}

impl Sql {
    /// The kind of the statement.
    pub fn info(&self) -> &StatementInfo {
        &self.info
    }

    /// Whether this is `CREATE ... IF NOT EXISTS`, `DROP ... IF EXISTS` or `PRAGMA optimize`. Only SQLite can determine whether such a
    /// statement writes.
    pub fn is_conditional(&self) -> bool {
        self.info().optimizes()
            || matches!(self.info(), StatementInfo::Create { .. } | StatementInfo::Drop { .. })
                && significant_tokens(self).take(4).any(|token| token.is("if"))
    }

    /// Whether the statement needs the write lock, whatever the state of the database.
    pub fn needs_lock(&self) -> bool {
        self.info().may_write() && !self.is_conditional()
    }

    /// The statement that replaces this one where nothing may be written. Only `PRAGMA optimize` has one: it merely asks for an
    /// attempt, so it does nothing where other writes fail.
    pub fn read_only_form(&self) -> Option<Sql> {
        self.info().optimizes().then(|| OptimizeMask::NOTHING.to_string().into())
    }

    /// Whether this is one of d3b's own statements for temporary objects.
    pub fn temporary_command(&self) -> Option<TemporaryCommand> {
        match self.as_str() {
            SAVE_TEMPORARY => Some(TemporaryCommand::Save),
            RESTORE_TEMPORARY => Some(TemporaryCommand::Restore),
            _ => None,
        }
    }

    /// The text of the statement.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl From<String> for Sql {
    fn from(text: String) -> Sql {
        Sql { info: StatementInfo::of(&text), text }
    }
}

impl From<&str> for Sql {
    fn from(text: &str) -> Sql {
        text.to_owned().into()
    }
}

impl Serialize for Sql {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

/// What kind of statement a text is. A `WITH` clause is skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StatementInfo {
    /// `SELECT` or `VALUES`
    Query,
    /// `INSERT` or `REPLACE`
    Insert,
    /// `UPDATE`
    Update,
    /// `DELETE`
    Delete,
    /// `CREATE`
    Create {
        /// Whether it has the form `CREATE TEMP ...` or `CREATE ... temp.name`.
        is_temporary: bool,
        /// Whether it is `CREATE TABLE ... AS`.
        has_query: bool,
    },
    /// `ALTER TABLE`
    Alter(Box<Alteration>),
    /// `DROP`
    Drop {
        /// For `DROP TABLE`, the unquoted name without its schema.
        table: Option<Box<str>>,
    },
    /// `ANALYZE`
    Analyze,
    /// `REINDEX`
    Reindex,
    /// `VACUUM`
    Vacuum(Vacuum),
    /// A statement that starts or ends a transaction or savepoint.
    Transaction(Box<TransactionControl>),
    /// `PRAGMA`. It has no content if it is malformed, or names a schema other than `main` and `temp`.
    Pragma(Option<Box<Pragma>>),
    /// `EXPLAIN`, which does not run its statement.
    Explain {
        /// Whether it explains a PRAGMA. Those may take effect when they are prepared.
        is_pragma: bool,
    },
    /// Text that SQLite rejects, or that d3b denies everywhere, such as `ATTACH`.
    Invalid,
}

/// The form of a `VACUUM` statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Vacuum {
    /// `VACUUM` or `VACUUM main`, which has no visible effect.
    Compact,
    /// `VACUUM ERASE`, which also discards stored results and must never be skipped.
    Erase,
    /// Any other form, such as `VACUUM INTO`.
    Unsupported,
}

/// A transaction control statement. Savepoint names are unquoted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TransactionControl {
    /// `BEGIN`
    Begin(TransactionMode),
    /// `COMMIT` or `END`
    Commit,
    /// `ROLLBACK`
    Rollback,
    /// `SAVEPOINT name`
    Savepoint(String),
    /// `RELEASE name`
    Release(String),
    /// `ROLLBACK TO name`
    RollbackTo(String),
}

/// How a transaction coordinates with other writers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TransactionMode {
    /// Takes the write lock at its first write, unless the database has `begin_concurrent` set.
    #[default]
    Deferred,
    /// Takes the write lock when it starts.
    Immediate,
    /// Takes locks only after repeated conflicts, and commits if every result that the client saw is unchanged.
    Concurrent,
}

/// What a statement may change.
#[derive(PartialEq)]
enum Scope {
    /// No database.
    Nothing,
    Rows,
    Definitions,
    /// Statistics, indexes or the layout of the file.
    Storage,
    /// A number in the file header.
    Header,
}

/// Maximum number of tokens in a statement that is parsed completely.
const SHORT_TOKENS_MAX: usize = 12;

impl StatementInfo {
    /// Classifies the first statement in `sql`. Prefer [`Sql::info`], which remembers the result.
    pub fn of(sql: &str) -> StatementInfo {
        let mut tokens = significant_tokens(sql).skip_while(|token| token.kind == TokenKind::Semicolon);
        let first =
            tokens.next().and_then(|first| if first.is("WITH") { after_with(&mut tokens) } else { Some(first) });
        let Some(verb) = first else { return StatementInfo::Invalid };
        match () {
            () if verb.is_any(&["SELECT", "VALUES"]) => StatementInfo::Query,
            () if verb.is_any(&["INSERT", "REPLACE"]) => StatementInfo::Insert,
            () if verb.is("UPDATE") => StatementInfo::Update,
            () if verb.is("DELETE") => StatementInfo::Delete,
            () if verb.is("CREATE") => create(tokens),
            () if verb.is("ALTER") => Alteration::parse(sql, tokens).map(Box::new).map_or(Self::Invalid, Self::Alter),
            () if verb.is("DROP") => StatementInfo::Drop { table: short(tokens).and_then(|rest| dropped_table(&rest)) },
            () if verb.is("ANALYZE") => StatementInfo::Analyze,
            () if verb.is("REINDEX") => StatementInfo::Reindex,
            () if verb.is("VACUUM") => StatementInfo::Vacuum(vacuum(short(tokens).as_deref())),
            () if verb.is("PRAGMA") => {
                StatementInfo::Pragma(short(tokens).and_then(|rest| Pragma::parse(&rest)).map(Box::new))
            }
            () if verb.is("EXPLAIN") => {
                let explained = tokens.find(|token| !token.is_any(&["QUERY", "PLAN"]));
                StatementInfo::Explain { is_pragma: explained.is_some_and(|token| token.is("PRAGMA")) }
            }
            () => short(tokens)
                .and_then(|rest| transaction_control(verb, &rest))
                .map_or(StatementInfo::Invalid, |control| StatementInfo::Transaction(Box::new(control))),
        }
    }

    /// The predicates below derive from this, so that a new kind of statement is classified once.
    fn scope(&self) -> Scope {
        use StatementInfo as S;
        match self {
            S::Insert | S::Update | S::Delete => Scope::Rows,
            S::Create { .. } | S::Alter(_) | S::Drop { .. } => Scope::Definitions,
            S::Analyze | S::Reindex | S::Vacuum(_) => Scope::Storage,
            S::Pragma(_) if self.optimizes() => Scope::Storage,
            S::Pragma(Some(pragma)) if pragma.writes() => Scope::Header,
            S::Query | S::Pragma(_) | S::Transaction(_) | S::Explain { .. } | S::Invalid => Scope::Nothing,
        }
    }

    /// Whether the statement may change a database, including the temporary one.
    pub fn may_write(&self) -> bool {
        self.scope() != Scope::Nothing
    }

    /// Whether the statement is a query or an `EXPLAIN`. These change neither a database nor the connection's state.
    pub fn is_query(&self) -> bool {
        matches!(self, StatementInfo::Query | StatementInfo::Explain { .. })
    }

    /// Whether the statement is `INSERT`, `UPDATE` or `DELETE`.
    pub fn is_dml(&self) -> bool {
        self.scope() == Scope::Rows
    }

    /// Whether the statement reads or writes rows, and so cannot change the schema or the statistics.
    pub fn is_data(&self) -> bool {
        *self == StatementInfo::Query || self.is_dml()
    }

    /// Whether the statement is `CREATE`, `ALTER` or `DROP`.
    pub fn is_ddl(&self) -> bool {
        self.scope() == Scope::Definitions
    }

    /// Whether the statement may change the schema, the statistics or the indexes.
    pub fn changes_schema(&self) -> bool {
        matches!(self.scope(), Scope::Definitions | Scope::Storage)
    }

    /// Whether the statement is admitted when the disks are nearly full, because users need it to free space. This has no
    /// bearing on quotas.
    pub fn may_run_on_full_disk(&self) -> bool {
        use StatementInfo as S;
        match self {
            S::Delete | S::Drop { .. } | S::Vacuum(_) => true,
            S::Insert | S::Update | S::Create { .. } | S::Alter(_) | S::Analyze | S::Reindex => false,
            S::Query | S::Pragma(_) | S::Transaction(_) | S::Explain { .. } | S::Invalid => false,
        }
    }

    /// Whether the statement creates a temporary object.
    pub fn creates_temporary(&self) -> bool {
        matches!(self, StatementInfo::Create { is_temporary: true, .. })
    }

    /// Whether the statement is a form of `VACUUM` that d3b supports.
    pub fn is_vacuum(&self) -> bool {
        matches!(self, StatementInfo::Vacuum(Vacuum::Compact | Vacuum::Erase))
    }

    /// Whether the statement is `PRAGMA optimize`, with a mask that may run `ANALYZE`.
    pub fn optimizes(&self) -> bool {
        self.pragma().and_then(Pragma::optimize_mask).is_some_and(OptimizeMask::writes)
    }

    /// Whether the statement is `SAVEPOINT`, `RELEASE` or `ROLLBACK TO`.
    pub fn is_savepoint(&self) -> bool {
        use TransactionControl as T;
        matches!(self.control(), Some(T::Savepoint(_) | T::Release(_) | T::RollbackTo(_)))
    }

    /// Whether the statement is a PRAGMA or explains one, so that preparing it may have an effect.
    pub fn involves_pragma(&self) -> bool {
        matches!(self, StatementInfo::Pragma(_) | StatementInfo::Explain { is_pragma: true })
    }

    /// Whether the statement is a PRAGMA whose result is specific to a replica, so that it cannot be replicated.
    pub fn is_local(&self) -> bool {
        self.pragma().is_some_and(Pragma::is_local)
    }

    /// The statement, if it controls a transaction or savepoint.
    pub fn control(&self) -> Option<&TransactionControl> {
        if let StatementInfo::Transaction(control) = self { Some(control) } else { None }
    }

    /// The statement, if it is a well-formed PRAGMA.
    pub fn pragma(&self) -> Option<&Pragma> {
        if let StatementInfo::Pragma(pragma) = self { pragma.as_deref() } else { None }
    }

    /// The table and the change, if the statement is libsql's `ALTER COLUMN`.
    pub fn column_change(&self) -> Option<(&str, &ColumnChange)> {
        let StatementInfo::Alter(alteration) = self else { return None };
        Some((&alteration.table, alteration.change.as_ref()?))
    }

    /// The table that a `DROP TABLE` statement names.
    pub fn dropped_table(&self) -> Option<&str> {
        if let StatementInfo::Drop { table } = self { table.as_deref() } else { None }
    }
}

/// Skips the common table expressions, and returns the keyword after them. It is the first token after a closing
/// parenthesis that neither continues the list nor follows column names.
fn after_with<'a>(tokens: &mut impl Iterator<Item = SqlToken<'a>>) -> Option<SqlToken<'a>> {
    let mut depth = 0_i64;
    let mut is_after_list = false;
    let verb = tokens.find(|token| {
        let is_verb = is_after_list && token.text != "," && !token.is("AS");
        depth += i64::from(token.text == "(") - i64::from(token.text == ")");
        is_after_list = depth == 0 && token.text == ")";
        is_verb
    });
    verb.filter(|verb| verb.is_any(&["SELECT", "VALUES", "INSERT", "REPLACE", "UPDATE", "DELETE"]))
}

/// Collects the rest of a short statement. Returns `None` if it is long, or another statement follows.
fn short<'a>(tokens: impl Iterator<Item = SqlToken<'a>>) -> Option<Vec<SqlToken<'a>>> {
    rest_of_statement(tokens, SHORT_TOKENS_MAX)
}

fn create<'a>(tokens: impl Iterator<Item = SqlToken<'a>>) -> StatementInfo {
    let head: Vec<_> = tokens.take_while(|token| token.text != "(").take(SHORT_TOKENS_MAX).collect();
    let is_temporary = head.first().is_some_and(|first| first.is_any(&["TEMP", "TEMPORARY"]));
    let head = &head[usize::from(is_temporary)..];
    let before_name = ["UNIQUE", "VIRTUAL", "TABLE", "VIEW", "INDEX", "TRIGGER", "IF", "NOT", "EXISTS"];
    let name = &head[head.iter().take_while(|token| token.is_any(&before_name)).count()..];
    StatementInfo::Create {
        is_temporary: is_temporary || matches!(name, [schema, dot, ..] if schema.names("temp") && dot.text == "."),
        has_query: head.iter().any(|token| token.is("AS")) && head[0].is("TABLE"),
    }
}

fn dropped_table(rest: &[SqlToken<'_>]) -> Option<Box<str>> {
    match rest {
        [kind, .., name] if kind.is("TABLE") => name.name().map(Box::from),
        _ => None,
    }
}

fn vacuum(rest: Option<&[SqlToken<'_>]>) -> Vacuum {
    match rest {
        Some([]) => Vacuum::Compact,
        Some([schema]) if schema.names("main") => Vacuum::Compact,
        Some([option]) if option.is("ERASE") => Vacuum::Erase,
        _ => Vacuum::Unsupported,
    }
}

fn transaction_control(verb: SqlToken<'_>, rest: &[SqlToken<'_>]) -> Option<TransactionControl> {
    if verb.is("BEGIN") {
        let (mode, rest) = match rest {
            [mode, rest @ ..] if mode.is_any(&["IMMEDIATE", "EXCLUSIVE"]) => (TransactionMode::Immediate, rest),
            [mode, rest @ ..] if mode.is("CONCURRENT") => (TransactionMode::Concurrent, rest),
            _ => (TransactionMode::Deferred, skip(rest, "DEFERRED")),
        };
        // libsql clients use this keyword for read-only transactions.
        return skip(skip_transaction(rest), "READONLY").is_empty().then_some(TransactionControl::Begin(mode));
    }
    match skip_transaction(rest) {
        _ if verb.is("SAVEPOINT") => only_name(rest).map(TransactionControl::Savepoint),
        _ if verb.is("RELEASE") => only_name(skip(rest, "SAVEPOINT")).map(TransactionControl::Release),
        [] if verb.is_any(&["COMMIT", "END"]) => Some(TransactionControl::Commit),
        [] if verb.is("ROLLBACK") => Some(TransactionControl::Rollback),
        [to, rest @ ..] if verb.is("ROLLBACK") && to.is("TO") => {
            only_name(skip(rest, "SAVEPOINT")).map(TransactionControl::RollbackTo)
        }
        _ => None,
    }
}

/// Skips an optional `TRANSACTION [name]`.
fn skip_transaction<'t, 'a>(tokens: &'t [SqlToken<'a>]) -> &'t [SqlToken<'a>] {
    match tokens {
        [keyword, name, rest @ ..] if keyword.is("TRANSACTION") && !name.is("TO") && name.name().is_some() => rest,
        _ => skip(tokens, "TRANSACTION"),
    }
}

fn skip<'t, 'a>(tokens: &'t [SqlToken<'a>], keyword: &str) -> &'t [SqlToken<'a>] {
    match tokens {
        [first, rest @ ..] if first.is(keyword) => rest,
        _ => tokens,
    }
}

fn only_name(tokens: &[SqlToken<'_>]) -> Option<String> {
    if let [token] = tokens { token.name() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use StatementInfo as S;
    use TransactionControl as T;

    #[track_caller]
    fn check(texts: &[&str], expected: &StatementInfo) {
        for sql in texts {
            assert_eq!(&StatementInfo::of(sql), expected, "{sql:?}");
        }
    }

    #[track_caller]
    fn check_control(texts: &[&str], expected: TransactionControl) {
        check(texts, &S::Transaction(Box::new(expected)));
    }

    #[test]
    fn skips_comments_and_empty_statements() {
        check(&[" -- a comment\n /* another */ select 1", "\u{feff}VALUES(1)", "-- a\n\x0b;SELECT 1"], &S::Query);
        check(&[";INSERT INTO t VALUES(1)", "replace into t values(1)"], &S::Insert);
        check(&["", ";", "INSERTED", "/* unfinished", "-- INSERT", "'INSERT'", "ATTACH 'a' AS a"], &S::Invalid);
    }

    #[test]
    fn finds_the_verb_after_common_table_expressions() {
        check(
            &[
                "WITH a AS (SELECT * FROM t WHERE x = 'delete') SELECT * FROM a",
                "WITH \"update\"(\"into\") AS MATERIALIZED (SELECT ')'), replace AS (VALUES(1)) SELECT 1 /* DELETE */",
                "WITH RECURSIVE a(x) AS (SELECT (1) UNION SELECT $a(')) SELECT x FROM a",
            ],
            &S::Query,
        );
        check(&["WITH a AS (SELECT 1) REPLACE INTO t SELECT * FROM a"], &S::Insert);
        check(&["WITH a(x) AS (SELECT 1), b AS (SELECT 2) UPDATE t SET x = (SELECT 1)"], &S::Update);
        check(&["with a as (select #a(')) delete from t"], &S::Delete);
        check(&["WITH", "WITH a AS (SELECT 1", "WITH a AS (SELECT 1) DROP TABLE t"], &S::Invalid);
    }

    #[test]
    fn describes_schema_changes() {
        let create = |is_temporary, has_query: bool| S::Create { is_temporary, has_query };
        check(
            &["CREATE TABLE temp(x AS (1))", "CREATE VIEW v AS SELECT 1", "CREATE INDEX main.temp ON t(x)"],
            &create(false, false),
        );
        check(
            &["CREATE TEMP VIEW v AS SELECT 1", "CREATE UNIQUE INDEX IF NOT EXISTS [temp].i ON t(x)"],
            &create(true, false),
        );
        check(&["CREATE TABLE IF NOT EXISTS main.t AS SELECT 1"], &create(false, true));
        check(&["CREATE TEMPORARY TABLE t AS VALUES(1)"], &create(true, true));
        check(&["DROP TABLE t", " ; -- c\n ;drop table if exists main.\"t\";"], &S::Drop { table: Some("t".into()) });
        check(&["DROP VIEW t", "DROP TABLE"], &S::Drop { table: None });
        check(&["VACUUM", "vacuum \"main\";"], &S::Vacuum(Vacuum::Compact));
        check(&["VACUUM ERASE"], &S::Vacuum(Vacuum::Erase));
        check(&["VACUUM INTO 'copy'", "VACUUM; SELECT 1"], &S::Vacuum(Vacuum::Unsupported));
    }

    #[test]
    fn finds_the_table_that_a_statement_alters_or_fills() {
        check(
            &[
                "ALTER TABLE t RENAME TO u",
                "; alter table temp.[t] rename a to b",
                "ALTER TABLE main.'t' ADD c",
                "ALTER TABLE t DROP c",
                "ALTER TABLE t ALTER COLUMN c SET NOT NULL",
                "ALTER TABLE temp.t ALTER COLUMN c TO c",
                "ALTER TABLE t ALTER COLUMN c TO c, d",
                "ALTER TABLE t ALTER COLUMN c TO c; SELECT 1",
            ],
            &S::Alter(Box::new(Alteration { table: "t".to_owned(), change: None })),
        );
        check(&["ALTER VIEW v", "ALTER TABLE", "ALTER TABLE main."], &S::Invalid);
        check(&["CREATE TABLE view AS SELECT 1 AS a"], &S::Create { is_temporary: false, has_query: true });

        let info = S::of("ALTER TABLE main.t ALTER COLUMN [c] TO c CHECK(c IN (1, 2)); -- d");
        let (table, change) = info.column_change().unwrap();
        assert_eq!(table, "t");
        assert_eq!(change.apply_to("CREATE TABLE t(b, c INT)").unwrap(), "CREATE TABLE t(b, c CHECK(c IN (1, 2)))");
    }

    #[test]
    fn parses_transaction_control() {
        check_control(
            &["BEGIN", " ;-- c\n/**/begin transaction;", "BEGIN DEFERRED", "BEGIN TRANSACTION READONLY"],
            T::Begin(TransactionMode::Deferred),
        );
        check_control(&["BEGIN IMMEDIATE", "BEGIN EXCLUSIVE TRANSACTION x"], T::Begin(TransactionMode::Immediate));
        check_control(&["begin concurrent"], T::Begin(TransactionMode::Concurrent));
        check_control(&["COMMIT", "end transaction", "COMMIT TRANSACTION x;"], T::Commit);
        check_control(&["ROLLBACK", "ROLLBACK TRANSACTION"], T::Rollback);
        check_control(
            &["ROLLBACK TO \"a b\"", "ROLLBACK TRANSACTION TO SAVEPOINT [a b]", "ROLLBACK TRANSACTION x TO 'a b'"],
            T::RollbackTo("a b".to_owned()),
        );
        check_control(&["SAVEPOINT 'x'"], T::Savepoint("x".to_owned()));
        check_control(&["RELEASE SAVEPOINT x", "RELEASE x"], T::Release("x".to_owned()));
        check(&["BEGIN foo", "BEGIN; SELECT 1", "BEGIN\nDELETE FROM t", "COMMIT x y", "ROLLBACK TO"], &S::Invalid);
        check(&["SAVEPOINT", "'COMMIT'"], &S::Invalid);
    }

    #[test]
    fn parses_pragmas() {
        let pragma = |name: &str, value: Option<&str>| {
            S::Pragma(Some(Box::new(Pragma { name: name.to_owned(), value: value.map(str::to_owned) })))
        };
        check(&["PRAGMA Foreign_Keys", "pragma temp.foreign_keys;"], &pragma("foreign_keys", None));
        check(&["PRAGMA foreign_keys=no", "PRAGMA main.\"foreign_keys\"('no')"], &pragma("foreign_keys", Some("no")));
        check(&["PRAGMA main.user_version(-1.5e-3)"], &pragma("user_version", Some("-1.5e-3")));
        check(&["PRAGMA foreign_keys == 1"], &pragma("foreign_keys", Some("1")));
        check(&["PRAGMA user_version = 1.e0"], &pragma("user_version", Some("1.e0")));
        check(&["PRAGMA other.foreign_keys", "PRAGMA a = b c", "PRAGMA a =", "PRAGMA a; SELECT 1"], &S::Pragma(None));
        check(&["EXPLAIN QUERY PLAN PRAGMA a"], &S::Explain { is_pragma: true });
        check(&["EXPLAIN COMMIT", "EXPLAIN DELETE FROM t"], &S::Explain { is_pragma: false });
    }
}
