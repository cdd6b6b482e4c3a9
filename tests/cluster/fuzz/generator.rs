//! Generates random SQL, reusing the engine tests' generators, and function calls with unusual arguments.

#[path = "../../../d3bd/engine/src/tests/generated/definitions.rs"]
mod definitions;
#[path = "../../../d3bd/engine/src/tests/generated/expressions.rs"]
mod expressions;
#[path = "../../../d3bd/engine/src/tests/generated/queries.rs"]
mod queries;
#[path = "../../../d3bd/engine/src/tests/generated/rng.rs"]
mod rng;
#[path = "../../../d3bd/engine/src/tests/generated/schema.rs"]
mod schema;
#[path = "../../../d3bd/engine/src/tests/generated/statements.rs"]
mod statements;

use d3b::Value;
use rng::Rng;
use rusqlite::Connection;
pub(crate) use schema::Schema;

/// The included generator modules expect these fields, mirroring the type of the same name in the engine tests.
pub(crate) struct Generator {
    rng: Rng,
    pure: bool,
    binds: bool,
    /// SQLite's functions and their arities. A negative arity means variadic.
    functions: Vec<(String, i64)>,
}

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
        let connection = Connection::open_in_memory().expect("failed to open in-memory database");
        let sql = "SELECT DISTINCT name, narg FROM pragma_function_list ORDER BY name, narg";
        let mut list = connection.prepare(sql).expect("failed to prepare statement");
        let functions = list.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).expect("query failed");
        let functions = functions.collect::<rusqlite::Result<_>>().expect("failed to read rows");
        Generator { rng: Rng::new(seed), pure: false, binds: false, functions }
    }

    /// Returns a literal in place of a value that the engine tests would bind as a parameter.
    fn bind(&mut self, _value: Value) -> String {
        "5".to_owned()
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.rng.below(bound)
    }

    /// Generates a statement for the given schema.
    pub fn statement(&mut self, schema: &Schema) -> String {
        match self.rng.below(20) {
            _ if schema.tables.is_empty() => self.create_table(schema),
            0 => self.definition(schema),
            1..=7 => self.data(schema),
            8..=10 => self.query(schema, 3),
            _ => self.unusual(),
        }
    }

    /// Generates a function call with unusual arguments.
    fn unusual(&mut self) -> String {
        let index = self.rng.below(self.functions.len() as u64) as usize;
        let (name, count) = self.functions[index].clone();
        let count = u64::try_from(count).unwrap_or_else(|_| self.rng.below(5));
        let arguments: Vec<String> = (0..count).map(|_| self.argument()).collect();
        let over = ["", "", " OVER ()", " OVER (ORDER BY x ROWS 2 PRECEDING)"][self.rng.below(4) as usize];
        let rows = 10_u64.pow(self.rng.below(6) as u32);
        let call = format!("\"{name}\"({}){over}", arguments.join(", "));
        let from = format!("(WITH n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT {rows}) SELECT x FROM n)");
        match self.rng.below(4) {
            0 => format!("SELECT {call} FROM {from}"),
            1 => format!("SELECT count(*) FROM {from} WHERE {call} > x"),
            2 => format!("CREATE TABLE IF NOT EXISTS \"{name}\" AS SELECT {call} AS x FROM {from}"),
            _ => format!("INSERT INTO found SELECT {call} FROM {from}"),
        }
    }

    fn argument(&mut self) -> String {
        let size = 10_u64.pow(self.rng.below(4) as u32) + self.rng.below(3);
        let shape = self.rng.one_of(UNUSUAL);
        shape.replace("{s}", &size.to_string())
    }
}
