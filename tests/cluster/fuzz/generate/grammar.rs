//! Generates hostile SQL: the engine tests' grammar, plus unusual arguments, names that SQLite itself uses, and sizes
//! around the limits.

#[path = "../../../../d3bd/engine/src/tests/generated/definitions.rs"]
mod definitions;
#[path = "../../../../d3bd/engine/src/tests/generated/expressions.rs"]
mod expressions;
#[path = "../../../../d3bd/engine/src/tests/generated/queries.rs"]
mod queries;
#[path = "../../../../d3bd/engine/src/tests/generated/rng.rs"]
mod rng;
#[path = "../../../../d3bd/engine/src/tests/generated/schema.rs"]
mod schema;
#[path = "../../../../d3bd/engine/src/tests/generated/statements.rs"]
mod statements;

use d3b::Value;
use definitions::{quoted, quoted_columns};
use expressions::Scope;
use rng::Rng;
use schema::Kind;
pub(crate) use schema::Schema;

use crate::model::{Database, VALUE_MAX};

/// The prefix of the tables that bulk loads create.
pub const BULK: &str = "bulk";

/// The included generator modules expect these fields, mirroring the type of the same name in the engine tests.
pub(crate) struct Generator {
    rng: Rng,
    /// Whether time and randomness are excluded, so that the model can predict the results.
    pub pure: bool,
    binds: bool,
    functions: Vec<Function>,
    modules: Vec<String>,
    pragmas: Vec<String>,
}

#[derive(Clone)]
struct Function {
    name: String,
    /// `None` if it is variadic.
    arity: Option<u64>,
    /// Whether the result depends only on the arguments, given at least one.
    is_pure: bool,
}

/// Lists the functions. 0x800 is `SQLITE_DETERMINISTIC`; `strftime` with one argument reads the clock.
const FUNCTIONS: &str = "SELECT DISTINCT name, narg, (flags & 0x800 OR type <> 's') AND name <> 'strftime' \
                         FROM pragma_function_list ORDER BY 1, 2";

/// Lists the modules whose names a temporary table can have.
const MODULES: &str =
    "SELECT name FROM pragma_module_list WHERE substr(name, 1, 7) NOT IN ('pragma_', 'sqlite_') ORDER BY 1";

/// Value sizes just beyond the limits of d3b's writes, of d3b's reads and of SQLite.
const OVERSIZES: [u64; 3] = [VALUE_MAX + 1, 4 * VALUE_MAX + 1, 1_000_000_001];

/// PRAGMAs whose effect the model can predict.
const PRAGMAS: &[&str] = &[
    "recursive_triggers = ON",
    "legacy_alter_table = ON",
    "ignore_check_constraints = ON",
    "application_id = 7",
    "user_version",
    "integrity_check",
    "optimize",
];

/// Text that could mislead code that classifies statements.
const KEYWORDS: &[&str] =
    &["select", "insert", "update", "delete", "replace", "create temp", "drop", "pragma", "; commit", "returning"];

const TYPES: &[&str] = &["", "", "INTEGER", "TEXT", "REAL", "BLOB"];

/// Unusual function arguments. `{s}` is replaced with a size.
const UNUSUAL: &[&str] = &[
    "NULL",
    "{s}",
    "-{s}",
    "9223372036854775807",
    "1e308",
    "''",
    "'%'",
    "x",
    "hex(zeroblob({s}))",
    "zeroblob({s})",
    "randomblob({s})",
    "replace(hex(zeroblob({s})), '00', '%a')",
    "replace(hex(zeroblob({s})), '00', '*[^')",
    "replace(hex(zeroblob({s})), '00', 'a ')",
    "replace(hex(zeroblob({s})), '00', 'a AND ') || 'a'",
    "replace(hex(zeroblob({s})), '00', '[')",
    "'[' || replace(hex(zeroblob({s})), '00', '{\"a\":1},') || '1]'",
    "'{' || replace(hex(zeroblob({s})), '00', '\"a\":1,') || '\"b\":2}'",
    "replace(hex(zeroblob({s})), '00', '%!-{s}.{s}f%s%Y')",
    "CAST(x'61ff00c0fe80edbf' AS TEXT)",
    "'$[#-1].a[{s}]'",
    "'${s}'",
];

impl Generator {
    pub fn new(seed: u64) -> Generator {
        let database = Database::new(b"");
        let list = |sql: &str| database.connect().run(sql).expect("failed to list SQLite's names").into_iter();
        let name = |row: serde_json::Value| row[0].as_str().unwrap_or_default().to_owned();
        let functions =
            list(FUNCTIONS).map(|row| Function { arity: row[1].as_u64(), is_pure: row[2] == 1, name: name(row) });
        Generator {
            rng: Rng::new(seed),
            pure: true,
            binds: false,
            functions: functions.collect(),
            modules: list(MODULES).map(name).collect(),
            pragmas: list("SELECT name FROM pragma_pragma_list ORDER BY 1").map(name).collect(),
        }
    }

    /// Returns a literal in place of a value that the engine tests would bind as a parameter.
    fn bind(&mut self, _value: Value) -> String {
        "5".to_owned()
    }

    pub fn function_name(&mut self) -> String {
        self.rng.pick(&self.functions).expect("SQLite has functions").name.clone()
    }

    /// The quoted name and columns of an ordinary table.
    fn table(&mut self, schema: &Schema) -> (String, Vec<String>) {
        match self.rng.pick(&schema.of(&[Kind::Table])) {
            Some(table) => (quoted(&table.name), quoted_columns(table)),
            None => ("t0".to_owned(), vec!["a".to_owned()]),
        }
    }

    /// A call of any function with unusual arguments.
    fn call(&mut self, column: &str) -> String {
        let functions: Vec<&Function> = self.functions.iter().filter(|it| it.is_pure || !self.pure).collect();
        let function = (*self.rng.pick(&functions).expect("SQLite has functions")).clone();
        let count = function.arity.unwrap_or_else(|| self.rng.below(4) + u64::from(self.pure));
        let arguments: Vec<String> = (0..count).map(|_| self.argument(column)).collect();
        format!("{}({})", quoted(&function.name), arguments.join(", "))
    }

    fn argument(&mut self, column: &str) -> String {
        let size = 10_u64.pow(self.rng.below(4) as u32) + self.rng.below(3);
        match self.rng.one_of(UNUSUAL) {
            "x" => column.to_owned(),
            shape if self.pure && shape.contains("random") => column.to_owned(),
            shape => shape.replace("{s}", &size.to_string()),
        }
    }

    pub fn unusual_call(&mut self) -> String {
        let call = self.call("x") + self.rng.one_of(&["", "", "", " OVER ()", " OVER (ORDER BY x ROWS 2 PRECEDING)"]);
        match self.rng.below(4) {
            0 => format!("SELECT {call} FROM {}", series(10)),
            1 => format!("SELECT count(*) FROM {} WHERE {call} > x", series(10_u64.pow(self.rng.below(4) as u32))),
            2 => format!(
                "CREATE TABLE IF NOT EXISTS {} AS SELECT {call} AS x FROM {}",
                quoted(&self.function_name()),
                series(10)
            ),
            _ => format!("INSERT INTO found SELECT {call} FROM {}", series(3)),
        }
    }

    /// Adds an expression to the schema, which may fail for the rows that are already there.
    pub fn computed_definition(&mut self, schema: &Schema) -> Vec<String> {
        let (table, columns) = self.table(schema);
        let scope = Scope::definition(&columns);
        let column = self.fill("{c}", scope, 0);
        let value = match self.rng.below(8) {
            0 => format!("length(zeroblob({}))", OVERSIZES[self.rng.below(3) as usize]),
            1..4 => self.call(&column),
            _ => self.expression(scope, 2),
        };
        let name = format!("x{}", self.rng.below(6));
        let kind = self.rng.one_of(TYPES);
        vec![match self.rng.below(6) {
            0 => format!("ALTER TABLE {table} ADD COLUMN {name} {kind} CHECK({value} IS NOT 1)"),
            1 => format!("CREATE INDEX {name} ON {table}({value})"),
            2 => format!("CREATE VIEW {name} AS SELECT {value} AS p FROM {table}"),
            _ => format!("ALTER TABLE {table} ADD COLUMN {name} {kind} AS ({value})"),
        }]
    }

    /// Creates an index, and statements with its terms and condition. Independent statements would rarely use it.
    pub fn index_and_uses(&mut self, schema: &Schema) -> Vec<String> {
        let (table, columns) = self.table(schema);
        let scope = Scope::definition(&columns);
        let term = self.rng.one_of(&["{c}", "{c}", "CAST({e} AS {y})", "{e}"]);
        let mut term = self.fill(term, scope, 1);
        let mut statements = Vec::new();
        // The other way to index an expression.
        if self.rng.one_in(3) {
            let name = format!("z{}", self.rng.below(20));
            statements.push(format!("ALTER TABLE {table} ADD COLUMN {name} {} AS ({term})", self.rng.one_of(TYPES)));
            term = name;
        }
        let filter =
            self.rng.one_of(&["", " WHERE {c} IS NULL", " WHERE {c} NOTNULL", " WHERE {c} = {l}", " WHERE {e}"]);
        let filter = self.fill(filter, scope, 1);
        statements.push(format!("CREATE INDEX j{} ON {table}({term}){filter}", self.rng.below(50)));
        for _ in 0..2 {
            let aggregate = self.rng.one_of(&["", "count", "max", "total"]);
            let query = format!("SELECT {aggregate}({term}) FROM {table}{filter} LIMIT 5");
            statements.push(match self.rng.below(4) {
                0 => query,
                1 => format!("DELETE FROM {table} WHERE {term} IN ({query})"),
                _ => format!("INSERT INTO found {query}"),
            });
        }
        statements
    }

    /// Creates objects, mostly temporary ones, with names that already mean something, and works next to them.
    pub fn borrowed_names(&mut self, schema: &Schema) -> Vec<String> {
        let pool: Vec<String> = match self.rng.below(6) {
            0 => self.pragmas.iter().map(|pragma| format!("pragma_{pragma}")).collect(),
            1 => self.functions.iter().map(|function| function.name.clone()).collect(),
            2 => schema.tables.iter().map(|table| table.name.clone()).collect(),
            _ => self.modules.clone(),
        };
        let is_temporary = !self.rng.one_in(8);
        let temp = if is_temporary { "TEMP " } else { "" };
        let pool: Vec<&str> = pool.iter().map(String::as_str).collect();
        let mut statements = Vec::new();
        for name in self.rng.some(&pool, if is_temporary { 8 } else { 2 }).into_iter().map(quoted) {
            let (table, _) = self.table(schema);
            statements.push(match self.rng.below(5) {
                0 => format!("CREATE {temp}VIEW {name} AS SELECT 1 AS x"),
                1 => format!(
                    "CREATE {temp}TRIGGER {name} AFTER DELETE ON {table} BEGIN INSERT INTO found VALUES(1); END"
                ),
                2 => format!("CREATE {temp}TABLE {name} AS SELECT * FROM {table} LIMIT 5"),
                _ => format!("CREATE {temp}TABLE {name}(x)"),
            });
        }
        statements.extend([self.any(schema), self.any(schema)]);
        statements
    }

    /// Puts an expression under two views, and runs statements that resolve them in a parse of their own.
    pub fn nested_views(&mut self, schema: &Schema, expression: &str) -> Vec<String> {
        let (table, columns) = self.table(schema);
        let column = self.fill("{c}", Scope::definition(&columns), 0);
        vec![
            format!("CREATE VIEW inner_view AS SELECT {expression} AS p"),
            "CREATE VIEW outer_view AS SELECT * FROM inner_view".to_owned(),
            format!("ALTER TABLE {table} RENAME {column} TO {column}"),
            self.definition(schema),
            "INSERT INTO found SELECT name || p FROM pragma_table_info('outer_view'), outer_view".to_owned(),
            "DROP VIEW outer_view".to_owned(),
            "DROP VIEW inner_view".to_owned(),
        ]
    }

    /// Gives a full-text table buffered work, and changes the schema around it. Ordinary tables may take its shadow tables' names.
    pub fn module_with_pending_work(&mut self, schema: &Schema) -> Vec<String> {
        let (module, setting, shadows) = match self.rng.below(2) {
            0 => ("fts4", "(m) VALUES('automerge=2')", ["m_segdir", "m_stat"]),
            _ => ("fts5", "(m, rank) VALUES('secure-delete', 1)", ["m_idx", "m_config"]),
        };
        let words = series(20_000 >> self.rng.below(3));
        let mut parts = vec![
            ["m", shadows[0], shadows[1]].map(|name| format!("DROP TABLE IF EXISTS {name}")).into(),
            vec![format!("CREATE VIRTUAL TABLE m USING {module}(x)"), format!("INSERT INTO m{setting}")],
            vec![format!("INSERT INTO m(x) SELECT group_concat('w' || x, ' ') FROM {words}")],
            vec![self.rng.one_of(&["DELETE FROM m WHERE rowid = 1", "SELECT count(*) FROM m('w7')"]).to_owned()],
            vec!["SAVEPOINT t".to_owned(), self.definition(schema), "ROLLBACK TO t".to_owned(), "RELEASE t".to_owned()],
            vec![self.pragma()],
        ];
        // The outcome depends on where the commits are; see `findings/fts4-dropped-table-fails-commit.sh`.
        if !self.pure {
            parts.push(vec!["DROP TABLE m".to_owned()]);
            let [levels, settings] = shadows;
            parts.push(vec![
                format!("CREATE TABLE {levels} AS SELECT 9 AS level"),
                format!("CREATE TABLE {settings}(id INTEGER PRIMARY KEY, value)"),
                format!("INSERT INTO {settings} VALUES(1, x'0000')"),
                format!("CREATE TRIGGER n AFTER INSERT ON {settings} BEGIN INSERT INTO found VALUES(random()); END"),
            ]);
        }
        parts.into_iter().filter(|_| !self.rng.one_in(6)).flatten().collect()
    }

    pub fn any(&mut self, schema: &Schema) -> String {
        match self.rng.below(4) {
            0 => self.definition(schema),
            1 => self.data(schema),
            _ => self.whole_table(schema),
        }
    }

    /// A statement about a table as a whole. SQLite executes most of them without visiting each row.
    pub fn whole_table(&mut self, schema: &Schema) -> String {
        let (table, columns) = self.table(schema);
        let column = self.fill("{c}", Scope::definition(&columns), 0);
        let name = format!("y{}", self.rng.below(20));
        let default = self.rng.one_of(&["", " DEFAULT 'a default'"]);
        match self.rng.below(10) {
            0 => format!("DELETE FROM {table}"),
            1 => format!("DROP TABLE IF EXISTS {table}"),
            2 => format!("ALTER TABLE {table} ADD COLUMN {name} {}{default}", self.rng.one_of(TYPES)),
            3 => format!("ALTER TABLE {table} RENAME {column} TO {name}"),
            4 => format!("CREATE TABLE IF NOT EXISTS {table}(x)"),
            5 => format!("CREATE TABLE IF NOT EXISTS {table} AS SELECT 1 AS x"),
            6 => format!("CREATE TABLE IF NOT EXISTS {name} AS SELECT * FROM {table} LIMIT 3"),
            7 => format!("CREATE INDEX IF NOT EXISTS {name} ON {table}({column})"),
            8 => format!("ALTER TABLE {table} DROP COLUMN {column}"),
            // Plain SQLite does not have this statement.
            _ if !self.pure => format!("ALTER TABLE {table} ALTER COLUMN {column} TO {column} TEXT{default}"),
            _ => format!("INSERT INTO {table} DEFAULT VALUES"),
        }
    }

    /// Replaces a table in the schema `main` or `temp` with rows of about `width` bytes.
    pub fn bulk_load(&mut self, schema: &str, rows: u64, width: u64) -> Vec<String> {
        let table = format!("{schema}.{BULK}{}", self.rng.below(2));
        let count = 1 + self.rng.below(2);
        let columns: Vec<String> = (0..count).map(|at| format!("c{at}{}", self.rng.one_of(&["", " UNIQUE"]))).collect();
        let values = vec![format!("printf('%0{}d', x)", width / count + 1); columns.len()];
        vec![
            format!("DROP TABLE IF EXISTS {table}"),
            format!("CREATE TABLE {table}({})", columns.join(", ")),
            format!("INSERT INTO {table} SELECT {} FROM {}", values.join(", "), series(rows)),
            format!("INSERT INTO found SELECT count(*) FROM {table}"),
        ]
    }

    pub fn pragma(&mut self) -> String {
        match self.rng.pick(&self.pragmas) {
            // Without a value, because some would change the whole process of the model.
            Some(pragma) if !self.pure => format!("PRAGMA {pragma}"),
            _ => format!("PRAGMA {}", self.rng.one_of(PRAGMAS)),
        }
    }

    /// A query with a keyword in a literal, a name or a comment.
    pub fn misleading_query(&mut self, schema: &Schema) -> String {
        let (table, _) = self.table(schema);
        let column = self.rng.one_of(&["'{}'", "1 AS \"{}\"", "1 /* {} */"]).replace("{}", self.rng.one_of(KEYWORDS));
        let query = format!("SELECT {column}, count(*) FROM {table}");
        self.rng.one_of(&["{}", "WITH w AS ({}) SELECT * FROM w", "VALUES(1, 2) UNION ALL {}"]).replace("{}", &query)
    }
}

/// A subquery with the numbers from 1 to `rows` in the column `x`.
fn series(rows: u64) -> String {
    format!("(WITH n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT {rows}) SELECT x FROM n)")
}
