//! Generates expressions by recursively filling in templates, up to a depth limit.
//!
//! Placeholders: `{e}` any expression, `{c}` a column, `{l}` a literal, `{n}` a small number, `{k}` a collation, `{y}`
//! a type, `{q}` a single-column query.

use d3b::Value;

use super::Generator;
use super::schema::{Column, Schema};

/// What an expression may refer to.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    /// The columns in scope, as SQL.
    pub columns: &'a [String],
    /// The schema that subqueries select from; `None` where subqueries are not allowed.
    pub schema: Option<&'a Schema>,
    /// Whether functions that depend on time, randomness or the connection are excluded, as in indexes.
    pub constant: bool,
}

impl<'a> Scope<'a> {
    /// The scope of a schema definition: columns only.
    pub fn definition(columns: &'a [String]) -> Scope<'a> {
        Scope { columns, schema: None, constant: true }
    }
}

const LITERALS: &[&str] = &[
    "NULL",
    "0",
    "1",
    "2",
    "3",
    "7",
    "-1",
    "42",
    "TRUE",
    "9223372036854775807",
    "-9223372036854775808",
    "9223372036854775808",
    "4611686018427387904",
    "0x10",
    "1_000",
    "0.1",
    "2.5",
    "-0.0",
    "1e300",
    "9e999",
    "-9e999",
    "1e-320",
    "3.0",
    "9007199254740993.0",
    "''",
    "'a'",
    "'A'",
    "'b '",
    "'abc'",
    "'12'",
    "' 7'",
    "'1e2'",
    "'12abc'",
    "'0x1F'",
    "'nan'",
    "'inf'",
    "'it''s'",
    "'\u{e4}\u{df}\u{20ac}'",
    "'\u{1f600}\u{301}'",
    "'\u{c4}'",
    "'one two three'",
    "'two words'",
    "x''",
    "x'00'",
    "x'00ff41'",
    "x'c3'",
    "'{\"a\":[1,2.5,{\"b\":null}],\"c\":\"d\"}'",
    "'[1,\"x\",true]'",
    "'2024-02-29'",
    "'2024-12-31 23:59:59.999'",
];

const TEMPLATES: &[&str] = &[
    "({e} + {e})",
    "({e} - {e})",
    "({e} * {e})",
    "({e} / {e})",
    "({e} % {e})",
    "({e} || {e})",
    "({e} & {e})",
    "({e} | {e})",
    "({e} << {n})",
    "({e} >> {n})",
    "(- {e})",
    "(~{e})",
    "(NOT {e})",
    "({e} = {e})",
    "({e} < {e})",
    "({e} >= {e})",
    "({e} <> {e})",
    "({e} IS {e})",
    "({e} IS NOT DISTINCT FROM {e})",
    "({e} AND {e})",
    "({e} OR {e})",
    "({e} LIKE {e})",
    "({e} GLOB '*{n}*')",
    "({e} LIKE '%_{n}\\%' ESCAPE '\\')",
    "({e} BETWEEN {e} AND {e})",
    "({e} IN ({e}, {e}, {l}))",
    "({e} IN ({q}))",
    "({e} NOT IN ({q}))",
    "EXISTS ({q})",
    "({q})",
    "({c} < {e} COLLATE {k})",
    "({e} ISNULL)",
    "(({e}, {c}) < ({c}, {e}))",
    "CASE WHEN {e} THEN {e} ELSE {e} END",
    "CASE {e} WHEN {e} THEN {e} WHEN {l} THEN {e} END",
    "CAST({e} AS {y})",
    "abs({e})",
    "coalesce({e}, {e}, {e})",
    "nullif({e}, {e})",
    "iif({e}, {e}, {e})",
    "min({e}, {e})",
    "max({e}, {e}, {e})",
    "round({e}, {n})",
    "sign({e})",
    "length({e})",
    "octet_length({e})",
    "lower({e})",
    "upper({e})",
    "trim({e}, {e})",
    "substr({e}, {n}, {n})",
    "substr({e}, -{n})",
    "replace({e}, {e}, {e})",
    "instr({e}, {e})",
    "hex({e})",
    "unhex({e})",
    "quote({e})",
    "typeof({e})",
    "unicode({e})",
    "char({n}, 2{n}5)",
    "soundex({e})",
    "concat_ws('-', {e}, {e})",
    "printf('%d %s %.3f %q %x', {e}, {e}, {e}, {e}, {e})",
    "format('%+.10g|%8s|%!.20e|%,d', {e}, {e}, {e}, {e})",
    "zeroblob({n})",
    "likely({e})",
    "json_array({e}, {n})",
    "json_object('k', {e}, 'c', {l})",
    "json_valid({e})",
    "json_type('[1,{\"a\":2.5}]', '$[{n}]')",
    "json_extract(json_array({e}, {e}), '$[#-1]')",
    "json_set('{\"a\":{\"b\":1}}', '$.a.c', {e}, '$.d[0]', {e})",
    "json_remove(json_array({e}, {e}, {e}), '$[{n}]')",
    "json_patch('{\"a\":1,\"b\":{\"c\":2}}', json_object('b', {e}))",
    "json_quote({e})",
    "json(jsonb_array({e}, {e}))",
    "hex(jsonb_object('x', {e}))",
    "(json_array({e}, {e}) -> {n})",
    "(json_object('a', {e}) ->> 'a')",
    "json_array_length({e})",
    "date({e})",
    "datetime('2024-02-29 12:00', '+{n} months', 'weekday {n}')",
    "strftime('%Y-%j-%W-%s-%f', {e}, '+{n} hours')",
    "julianday({e})",
    "unixepoch({e}, 'subsec')",
    "timediff('2024-03-01', '2024-02-{n}1')",
];

/// Expressions whose values would differ between replicas in stock SQLite.
const NONDETERMINISTIC: &[&str] = &[
    "random()",
    "(random() % 10)",
    "abs(random() % {n})",
    "hex(randomblob({n}))",
    "randomblob(3)",
    "datetime('now')",
    "datetime()",
    "strftime('%Y-%m-%d %H:%M:%f', 'now', '-{n} days')",
    "julianday('now')",
    "datetime('now', 'localtime')",
    "unixepoch('2024-0{n}-01', 'utc')",
    "unixepoch('subsec')",
    "CURRENT_TIMESTAMP",
    "CURRENT_DATE",
    "CURRENT_TIME",
    "(CURRENT_TIME > {e})",
];

/// Expressions that depend on the connection's earlier statements.
const CONNECTION_STATE: &[&str] = &["last_insert_rowid()", "changes()", "total_changes()"];

const TYPES: &[&str] = &["INTEGER", "TEXT", "REAL", "NUMERIC", "BLOB", "VARCHAR(3)", "FLOATING POINT", "NONE"];

pub(crate) const COLLATIONS: &[&str] = &["BINARY", "NOCASE", "RTRIM"];

impl Generator {
    /// An expression with at most this depth.
    pub fn expression(&mut self, scope: Scope<'_>, depth: u64) -> String {
        if depth == 0 || self.rng.one_in(4) {
            return self.leaf(scope);
        }
        let template = self.rng.one_of(TEMPLATES);
        if template.contains("{q}") && scope.schema.is_none() {
            return self.leaf(scope);
        }
        self.fill(template, scope, depth - 1)
    }

    /// Fills in a template's placeholders.
    pub fn fill(&mut self, template: &str, scope: Scope<'_>, depth: u64) -> String {
        let mut text = String::new();
        let mut rest = template;
        while let Some(at) = rest.find('{') {
            text.push_str(&rest[..at]);
            let Some(placeholder) = rest.get(at..at + 3) else { break };
            rest = &rest[at + 3..];
            match placeholder {
                "{e}" => text.push_str(&self.expression(scope, depth)),
                "{c}" => text.push_str(&self.column(scope)),
                "{l}" => text.push_str(&self.literal(scope)),
                "{n}" => text.push_str(&self.rng.below(6).to_string()),
                "{k}" => text.push_str(self.rng.one_of(COLLATIONS)),
                "{y}" => text.push_str(self.rng.one_of(TYPES)),
                "{q}" => match scope.schema {
                    Some(schema) => text.push_str(&self.subquery(schema)),
                    None => text.push_str("NULL"),
                },
                other => {
                    text.push_str(&other[..1]);
                    rest = &template[template.len() - rest.len() - 2..];
                }
            }
        }
        text + rest
    }

    fn leaf(&mut self, scope: Scope<'_>) -> String {
        match self.rng.below(12) {
            0..=5 => self.column(scope),
            6 if !scope.constant && !self.pure => {
                let template = self.rng.one_of(NONDETERMINISTIC);
                self.fill(template, scope, 0)
            }
            7 if !scope.constant => self.rng.one_of(CONNECTION_STATE).to_owned(),
            _ => self.literal(scope),
        }
    }

    fn column(&mut self, scope: Scope<'_>) -> String {
        match self.rng.pick(scope.columns) {
            Some(column) => column.clone(),
            None => self.literal(scope),
        }
    }

    /// A constant, either inlined or bound as a parameter.
    pub fn literal(&mut self, scope: Scope<'_>) -> String {
        if scope.constant || !self.rng.one_in(5) {
            return self.rng.one_of(LITERALS).to_owned();
        }
        let value = self.value();
        self.bind(value)
    }

    /// The value of a parameter.
    pub fn value(&mut self) -> Value {
        let number = self.rng.below(20);
        match self.rng.below(9) {
            0 => Value::Null,
            1 => Value::Real([0.5, -0.0, f64::INFINITY, f64::NAN, 1e17, 3.0][number as usize % 6]),
            2 => Value::Integer([i64::MAX, i64::MIN, i64::MAX - 1, 1 << 53][number as usize % 4]),
            3 => Value::Blob(vec![number as u8; number as usize % 4]),
            4 => {
                Value::Text(["", "\u{1f600}", "Stra\u{df}e", "a\0b", "12", "two words"][number as usize % 6].to_owned())
            }
            _ => Value::Integer(number as i64),
        }
    }

    /// A value that usually matches the column's type.
    pub fn fitting(&mut self, column: &Column, scope: Scope<'_>) -> String {
        if self.rng.one_in(6) {
            return self.expression(scope, 2);
        }
        let number = self.rng.below(40);
        let kind = column.kind.to_ascii_uppercase();
        if kind.contains("INT") {
            // Keys have few distinct values, so that they collide. Occasionally use the forbidden maximum rowid.
            match self.rng.below(40) {
                0 => "9223372036854775807".to_owned(),
                _ if column.key => (number % 15).to_string(),
                _ => number.to_string(),
            }
        } else if kind.contains("CHAR") || kind.contains("TEXT") {
            let word = self.rng.one_of(&["one", "Two", "three words here", "\u{e4}", ""]);
            format!("'{word}{}'", number % 9)
        } else if kind.contains("BLOB") {
            format!("x'{number:02}'")
        } else if kind.contains("REAL") || kind.contains("NUM") || kind.contains("DEC") {
            format!("{number}.{}", number % 4)
        } else {
            self.literal(scope)
        }
    }
}
