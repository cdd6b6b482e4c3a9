//! The types of a filter's subexpressions. As in PostgreSQL, a parameter or quoted literal takes the type of what it is
//! compared with.

use d3b::sql::quoted_text;
use d3b::{Code, Rejection};
use d3b_engine::reader::filter_functions::instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Type {
    /// Known only for each row: an untyped column, or a value extracted from JSON.
    Dynamic,
    Text,
    Number,
    Boolean,
    Date,
    Timestamp,
}

impl Type {
    /// The type of a column with this declared type, which must be in lower case.
    pub fn declared(name: &str) -> Type {
        let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
        match name {
            "bool" | "boolean" => Type::Boolean,
            "date" => Type::Date,
            _ if has(&["datetime", "timestamp"]) => Type::Timestamp,
            _ if has(&["interval", "point"]) => Type::Dynamic,
            _ if has(&["int"]) => Type::Number,
            _ if has(&["char", "clob", "text"]) => Type::Text,
            _ if has(&["real", "floa", "doub", "numeric", "decimal"]) => Type::Number,
            _ => Type::Dynamic,
        }
    }

    pub fn is_time(self) -> bool {
        matches!(self, Type::Date | Type::Timestamp)
    }

    /// The type in which `terms` are compared or combined.
    ///
    /// # Errors
    ///
    /// Fails if they mix text and numbers, which SQLite would treat as unequal.
    pub fn common<'t>(terms: impl IntoIterator<Item = &'t Term>) -> Result<Type, Rejection> {
        let types: Vec<Type> = terms.into_iter().filter_map(Term::known_type).collect();
        let precedence = [Type::Timestamp, Type::Date, Type::Dynamic, Type::Number, Type::Boolean];
        match precedence.into_iter().find(|it| types.contains(it)) {
            Some(Type::Number | Type::Boolean) if types.contains(&Type::Text) => {
                Err(invalid("mixes text with a number or boolean").with_hint("quote the value, or use CAST"))
            }
            common => Ok(common.unwrap_or(Type::Text)),
        }
    }
}

/// SQLite's [type affinity](https://sqlite.org/datatype3.html#affinity), as far as it affects comparisons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Affinity {
    Blob,
    Text,
    Numeric,
}

impl Affinity {
    /// The affinity of a column with this declared type, which must be in lower case.
    pub fn declared(name: &str) -> Affinity {
        let has = |parts: &[&str]| parts.iter().any(|part| name.contains(part));
        match name {
            _ if has(&["int"]) => Affinity::Numeric,
            _ if has(&["char", "clob", "text"]) => Affinity::Text,
            _ if has(&["blob"]) || name.is_empty() => Affinity::Blob,
            _ => Affinity::Numeric,
        }
    }
}

/// What a column imposes on a comparison. A subquery's results lose this when they are inlined.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Coercion {
    pub affinity: Option<Affinity>,
    /// The column's collation, in upper case. An explicit COLLATE overrides it. It may be long, and every term has a copy.
    pub collation: Option<std::sync::Arc<str>>,
}

impl Coercion {
    pub fn column(affinity: Affinity, collation: &str) -> Coercion {
        Coercion { affinity: Some(affinity), collation: Some(collation.to_ascii_uppercase().into()) }
    }
}

/// The name, type and coercion of a column.
pub(super) type Column = (String, Type, Coercion);

/// A table, with the columns that an expression may use.
#[derive(Debug, Clone)]
pub(super) struct Relation {
    pub name: String,
    pub columns: Vec<Column>,
}

impl Relation {
    pub fn column(&self, name: &str) -> Option<&Column> {
        self.columns.iter().find(|(column, ..)| column.eq_ignore_ascii_case(name))
    }
}

/// A translated subexpression.
#[derive(Debug, Clone)]
pub(super) enum Term {
    Null,
    /// The value of a quoted literal.
    Literal(String),
    /// The value of a parameter.
    Parameter(String),
    /// SQL that can be an operand without further parentheses.
    Sql(String, Type, Coercion),
}

impl Term {
    pub fn known_type(&self) -> Option<Type> {
        if let Term::Sql(_, known, _) = self { Some(*known) } else { None }
    }

    pub fn coercion(&self) -> Coercion {
        if let Term::Sql(_, _, coercion) = self { coercion.clone() } else { Coercion::default() }
    }

    pub fn with_coercion(self, coercion: Coercion) -> Term {
        if let Term::Sql(sql, known, _) = self { Term::Sql(sql, known, coercion) } else { self }
    }

    /// Returns the term's SQL in a context that expects the type `expected`.
    ///
    /// # Errors
    ///
    /// Fails if a literal or parameter is not valid for that type.
    pub fn sql(&self, expected: Type) -> Result<String, Rejection> {
        let text = match self {
            Term::Null => return Ok("NULL".to_owned()),
            Term::Sql(sql, ..) => return Ok(sql.clone()),
            Term::Literal(text) | Term::Parameter(text) => text,
        };
        let (sql, what) = match expected {
            Type::Dynamic if matches!(self, Term::Parameter(_)) => {
                return Ok(number(text).unwrap_or_else(|| quoted_text(text)));
            }
            Type::Dynamic | Type::Text => return Ok(quoted_text(text)),
            Type::Number => (number(text), "number"),
            Type::Boolean => (boolean(text), "boolean"),
            // PostgreSQL drops the time of day.
            Type::Date => {
                let day = text.split(['T', ' ']).next().filter(|_| instant(text).is_some());
                (day.map(quoted_text), "ISO 8601 date")
            }
            Type::Timestamp => (instant(text).map(|_| quoted_text(text)), "ISO 8601 timestamp"),
        };
        sql.ok_or_else(|| {
            invalid(&format!("has {:?} where it needs a valid {what}", d3b::truncate_bytes(text, 64)))
                .with_hint("a value takes the declared type of the column that it is compared with")
        })
    }

    /// Like [`Term::sql`], for comparing or sorting. Times become instants, because they are stored in many formats.
    ///
    /// # Errors
    ///
    /// Fails if [`Term::sql`] does.
    pub fn comparable(&self, common: Type) -> Result<String, Rejection> {
        self.sql(common).map(|sql| if common.is_time() { format!("d3b_instant({sql})") } else { sql })
    }

    /// If a literal or parameter can also be read as a number or a BLOB, returns the SQL for both readings, text first.
    pub fn readings(&self) -> Option<[String; 2]> {
        let (Term::Literal(text) | Term::Parameter(text)) = self else { return None };
        let is_hex = |digits: &&str| digits.len().is_multiple_of(2) && digits.bytes().all(|it| it.is_ascii_hexdigit());
        let blob = || text.strip_prefix("\\x").filter(is_hex).map(|digits| format!("x'{digits}'"));
        // Tokens grant rows by literals, so '007' must not also mean 7.
        let is_canonical = text.parse::<i64>().is_ok_and(|number| number.to_string() == *text);
        number(text)
            .filter(|_| is_canonical || matches!(self, Term::Parameter(_)))
            .or_else(blob)
            .map(|other| [quoted_text(text), other])
    }
}

/// Accepts `true` and `false`, because ORMs declare boolean columns as INTEGER.
fn number(text: &str) -> Option<String> {
    let is_decimal = text.bytes().all(|byte| b"0123456789+-.eE".contains(&byte)) && text.parse::<f64>().is_ok();
    let sql = match text {
        "true" => "1",
        "false" => "0",
        "Infinity" => "9e999",
        "-Infinity" => "-9e999",
        _ if is_decimal => text,
        _ => return None,
    };
    Some(format!("({sql})"))
}

fn boolean(text: &str) -> Option<String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Some("1".to_owned()),
        "false" | "f" | "no" | "n" | "off" | "0" => Some("0".to_owned()),
        _ => None,
    }
}

/// SQLite's messages can quote values, and the grant's filter and generated columns are evaluated on hidden data.
pub(super) fn redact(rejection: Rejection) -> Rejection {
    if !matches!(rejection.code, Code::SqlError | Code::Constraint) {
        return rejection;
    }
    Rejection::new(rejection.code, "a filter or a generated column failed for a row")
        .with_hint("details could reveal hidden values; run the filter in a query to see the error")
}

pub(super) fn invalid(cause: &str) -> Rejection {
    Rejection::new(Code::BadRequest, format!("the expression {cause}"))
}
