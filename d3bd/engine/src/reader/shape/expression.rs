//! Translates a client's filter or sort order to SQL over one row, and inlines its parameters.
//!
//! Electric's clients expect PostgreSQL's semantics. The input is parsed with SQLite's grammar plus `ILIKE` and `ANY`,
//! and the output is generated from the parse, so it cannot escape enclosing parentheses or read a table.

use std::collections::BTreeMap;

use d3b::sql::{SqlToken, TokenKind, tokens};
use d3b::{Code, Rejection};

use super::term::{Term, Type, invalid};

/// Maximum size of an expression and its parameters, in bytes.
const INPUT_BYTES_MAX: usize = 128 << 10;
/// Maximum size of one translated subexpression, and of all of them together, in bytes.
const TERM_BYTES_MAX: usize = 4 * INPUT_BYTES_MAX;
const WORK_BYTES_MAX: usize = 32 << 20;
/// Bounds the parser's recursion.
const DEPTH_MAX: u32 = 100;

/// Infix and postfix operators, from the lowest precedence to the highest.
const OPERATORS: [&[&str]; 10] = [
    &["OR"],
    &["AND"],
    &["=", "==", "<>", "!=", "IS", "ISNULL", "NOTNULL", "NOT", "IN", "BETWEEN", "LIKE", "ILIKE", "GLOB"],
    &["<", "<=", ">", ">="],
    &["&", "|", "<<", ">>"],
    &["+", "-"],
    &["*", "/", "%"],
    &["||", "->", "->>"],
    &["COLLATE"],
    &[],
];
/// Indexes into [`OPERATORS`]: the operands of NOT, and of a sign.
const EQUALITY: usize = 2;
const UNARY: usize = 9;

type Parsed<T = Term> = Result<T, Rejection>;

/// Returns the type of a column, or `None` if the expression may not use a column of that name.
pub(super) type ColumnTypes<'c> = &'c dyn Fn(&str) -> Option<Type>;

/// Translates a predicate.
pub(super) fn filter(sql: &str, arguments: &BTreeMap<String, String>, columns: ColumnTypes<'_>) -> Parsed<String> {
    let mut parser = Parser::new(sql, arguments, columns)?;
    let filter = parser.expression(0)?.sql(Type::Boolean)?;
    parser.end().map(|()| filter)
}

pub(super) struct SortKey {
    pub sql: String,
    /// Such as `DESC NULLS FIRST`.
    pub direction: String,
}

/// Translates the terms of an ORDER BY clause.
pub(super) fn order(sql: &str, arguments: &BTreeMap<String, String>, columns: ColumnTypes<'_>) -> Parsed<Vec<SortKey>> {
    let mut parser = Parser::new(sql, arguments, columns)?;
    let mut keys = Vec::new();
    loop {
        let key = parser.expression(0)?;
        let is_descending = !parser.eat("ASC") && parser.eat("DESC");
        // By default, PostgreSQL sorts NULL as the largest value.
        let mut has_nulls_first = is_descending;
        if parser.eat("NULLS") {
            has_nulls_first = parser.eat("FIRST");
            if !has_nulls_first {
                parser.expect("LAST")?;
            }
        }
        let nulls = if has_nulls_first { "FIRST" } else { "LAST" };
        let direction = format!("{} NULLS {nulls}", if is_descending { "DESC" } else { "ASC" });
        keys.push(SortKey { sql: key.comparable(Type::common([&key])?)?, direction });
        if !parser.eat(",") {
            return parser.end().map(|()| keys);
        }
    }
}

struct Parser<'p> {
    /// The remaining tokens, in reverse order.
    tokens: Vec<SqlToken<'p>>,
    arguments: &'p BTreeMap<String, String>,
    columns: ColumnTypes<'p>,
    depth: u32,
    /// Bytes of SQL generated so far.
    work: usize,
}

impl<'p> Parser<'p> {
    fn new(sql: &'p str, arguments: &'p BTreeMap<String, String>, columns: ColumnTypes<'p>) -> Parsed<Parser<'p>> {
        if arguments.values().map(String::len).sum::<usize>() + sql.len() > INPUT_BYTES_MAX {
            return Err(too_large());
        }
        if sql.contains('\0') || arguments.values().any(|value| value.contains('\0')) {
            return Err(invalid("contains a NUL character"));
        }
        let mut tokens = lex(sql)?;
        tokens.reverse();
        Ok(Parser { tokens, arguments, columns, depth: 0, work: 0 })
    }

    fn is_at(&self, text: &str) -> bool {
        self.tokens.last().is_some_and(|token| token.text.eq_ignore_ascii_case(text))
    }

    fn eat(&mut self, text: &str) -> bool {
        self.tokens.pop_if(|token| token.text.eq_ignore_ascii_case(text)).is_some()
    }

    fn expect(&mut self, text: &str) -> Parsed<()> {
        if self.eat(text) { Ok(()) } else { Err(self.unexpected(text)) }
    }

    fn end(&self) -> Parsed<()> {
        if self.tokens.is_empty() { Ok(()) } else { Err(self.unexpected("an operator or the end")) }
    }

    fn name(&mut self) -> Parsed<SqlToken<'p>> {
        self.tokens.pop_if(|token| token.name().is_some()).ok_or_else(|| self.unexpected("a name"))
    }

    fn unexpected(&self, expected: &str) -> Rejection {
        let found = self.tokens.last().map_or("the end", |token| d3b::truncate_bytes(token.text, 64));
        invalid(&format!("has a syntax error: expected {expected}, found {found}"))
            .with_hint("filters use SQLite syntax, with ILIKE and = ANY(...); write CAST instead of ::")
    }

    fn charge(&mut self, bytes: usize) -> Parsed<()> {
        self.work += bytes;
        if bytes > TERM_BYTES_MAX || self.work > WORK_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }

    fn term(&mut self, sql: &str, result: Type) -> Parsed {
        self.charge(sql.len()).map(|()| Term::Sql(format!("({sql})"), result))
    }

    /// Parses an expression whose operators have at least this precedence.
    fn expression(&mut self, precedence: usize) -> Parsed {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(invalid(&format!("is nested more than {DEPTH_MAX} levels deep")));
        }
        let mut left = self.operand()?;
        while let Some((level, operator)) =
            (precedence..UNARY).find_map(|level| Some((level, *OPERATORS[level].iter().find(|it| self.is_at(it))?)))
        {
            self.tokens.pop();
            left = self.operation(&left, operator, level + 1)?;
        }
        self.depth -= 1;
        Ok(left)
    }

    /// Parses what follows an operator. `tighter` is the precedence of its right operand.
    fn operation(&mut self, left: &Term, operator: &str, tighter: usize) -> Parsed {
        match operator {
            "NOT" => {
                let negated = ["NULL", "IN", "BETWEEN", "LIKE", "ILIKE", "GLOB"].into_iter().find(|it| self.eat(it));
                let negated = negated.ok_or_else(|| self.unexpected("IN, BETWEEN or LIKE"))?;
                let positive = self.operation(left, if negated == "NULL" { "ISNULL" } else { negated }, tighter)?;
                self.term(&format!("NOT {}", positive.sql(Type::Boolean)?), Type::Boolean)
            }
            "ISNULL" | "NOTNULL" => self.term(&format!("{} {operator}", left.sql(Type::Text)?), Type::Boolean),
            "IS" => {
                let mut is_negated = self.eat("NOT");
                if self.eat("DISTINCT") {
                    self.expect("FROM")?;
                    is_negated = !is_negated;
                }
                let right = self.expression(tighter)?;
                self.compare(left, if is_negated { "IS NOT" } else { "IS" }, &right)
            }
            "IN" => {
                if !self.eat("(") {
                    return Err(subquery());
                }
                let list = self.list()?;
                self.is_in(left, &list)
            }
            "BETWEEN" => {
                let low = self.expression(tighter)?;
                self.expect("AND")?;
                let high = self.expression(tighter)?;
                let low = self.compare(left, ">=", &low)?;
                let high = self.compare(left, "<=", &high)?;
                self.binary(&low, "AND", &high)
            }
            "LIKE" | "ILIKE" => {
                let pattern = self.expression(tighter)?;
                let escape = if self.eat("ESCAPE") { self.expression(tighter)? } else { Term::Literal("\\".into()) };
                let fold = if operator == "ILIKE" { "d3b_lower" } else { "" };
                let [text, pattern, escape] = [left, &pattern, &escape].map(as_text);
                let sql = format!("{fold}({}) GLOB d3b_glob({fold}({}), {fold}({}))", text?, pattern?, escape?);
                self.term(&sql, Type::Boolean)
            }
            "COLLATE" => {
                let common = Type::common([left])?;
                let sql = format!("{} COLLATE {}", left.sql(common)?, self.name()?.text);
                self.term(&sql, common)
            }
            "=" if self.eat("ANY") => self.any(left),
            _ => {
                let right = self.expression(tighter)?;
                self.binary(left, operator, &right)
            }
        }
    }

    fn binary(&mut self, left: &Term, operator: &str, right: &Term) -> Parsed {
        let (operands, result) = match operator {
            "=" | "==" | "<>" | "!=" | "<" | "<=" | ">" | ">=" => return self.compare(left, operator, right),
            "AND" | "OR" => (Type::Boolean, Type::Boolean),
            "GLOB" => (Type::Text, Type::Boolean),
            "||" => (Type::Text, Type::Text),
            "->" => (Type::Dynamic, Type::Text),
            "->>" => (Type::Dynamic, Type::Dynamic),
            _ if [left, right].into_iter().filter_map(Term::known_type).any(Type::is_time) => {
                return Err(invalid(&format!("applies {operator} to a date or time"))
                    .with_hint("compute the bound in the client, or use unixepoch()"));
            }
            _ => (Type::Number, Type::Number),
        };
        self.term(&format!("{} {operator} {}", left.sql(operands)?, right.sql(operands)?), result)
    }

    fn compare(&mut self, left: &Term, operator: &str, right: &Term) -> Parsed {
        // A test for NULL must not parse times.
        let is_null_test = matches!(right, Term::Null);
        let common = if is_null_test { Type::Text } else { Type::common([left, right])? };
        if common == Type::Dynamic && operator == "=" && right.readings().is_some() {
            // Unlike the general form, this can use an index.
            return self.is_in(left, std::slice::from_ref(right));
        }
        let side = |term: &Term, other: &Term| match term.readings().filter(|_| common == Type::Dynamic) {
            Some([text, value]) => Ok(format!("iif(typeof({}) = 'text', {text}, {value})", other.sql(common)?)),
            None => term.comparable(common),
        };
        self.term(&format!("{} {operator} {}", side(left, right)?, side(right, left)?), Type::Boolean)
    }

    fn is_in(&mut self, left: &Term, list: &[Term]) -> Parsed {
        let common = Type::common(list.iter().chain([left]))?;
        let values = |term: &Term| match term.readings().filter(|_| common == Type::Dynamic) {
            Some(readings) => Ok(readings.to_vec()),
            None => term.comparable(common).map(|sql| vec![sql]),
        };
        let list = list.iter().map(values).collect::<Parsed<Vec<_>>>()?.concat().join(", ");
        let tests: Vec<String> = values(left)?.iter().map(|left| format!("{left} IN ({list})")).collect();
        self.term(&tests.join(" OR "), Type::Boolean)
    }

    /// Parses what follows `= ANY`: a PostgreSQL array literal, or an expression that yields a JSON array.
    fn any(&mut self, left: &Term) -> Parsed {
        self.expect("(")?;
        let array = self.expression(0)?;
        self.expect(")")?;
        if let Term::Literal(array) | Term::Parameter(array) = &array {
            let list = elements(array).ok_or_else(|| invalid("needs an array such as {1,2} for ANY"))?;
            return self.is_in(left, &list);
        }
        if left.known_type().is_some_and(|known| known.is_time() || known == Type::Boolean) {
            return Err(invalid("can only search a JSON array for text or a number"));
        }
        self.term(&format!("d3b_contains(json({}), {})", array.sql(Type::Text)?, as_text(left)?), Type::Boolean)
    }

    /// Parses comma-separated expressions and the closing parenthesis.
    fn list(&mut self) -> Parsed<Vec<Term>> {
        let mut list = Vec::new();
        while !self.eat(")") {
            if !list.is_empty() && !self.eat(",") {
                return Err(self.unexpected(")"));
            }
            list.push(self.expression(0)?);
        }
        Ok(list)
    }

    fn operand(&mut self) -> Parsed {
        let starts_operand = |token: &mut SqlToken<'_>| {
            token.kind != TokenKind::Other || ["(", "-", "+", "~"].contains(&token.text) || is_number(token.text)
        };
        let token = self.tokens.pop_if(starts_operand).ok_or_else(|| self.unexpected("a value"))?;
        match token.kind {
            TokenKind::Parameter => {
                let value = token.text.strip_prefix('$').and_then(|number| self.arguments.get(number)).cloned();
                let value = value.ok_or_else(|| {
                    invalid(&format!("has no value for {}", token.text)).with_hint("params[1] supplies the value of $1")
                })?;
                self.charge(value.len()).map(|()| Term::Parameter(value))
            }
            TokenKind::Other if token.text == "(" => {
                let inner = self.expression(0)?;
                self.expect(")").map(|()| inner)
            }
            TokenKind::Other if is_number(token.text) => self.term(token.text, Type::Number),
            TokenKind::Other => {
                let sql = format!("{} {}", token.text, self.expression(UNARY)?.sql(Type::Number)?);
                self.term(&sql, Type::Number)
            }
            _ if token.text.starts_with('\'') => Ok(Term::Literal(token.name().unwrap_or_default())),
            _ if token.is("x") && self.tokens.last().is_some_and(|next| next.blob().is_some()) => {
                let sql = format!("x{}", self.name()?.text);
                self.term(&sql, Type::Dynamic)
            }
            _ if token.is("NULL") => Ok(Term::Null),
            _ if token.is("NOT") => {
                let sql = format!("NOT {}", self.expression(EQUALITY)?.sql(Type::Boolean)?);
                self.term(&sql, Type::Boolean)
            }
            _ if token.is("CASE") => self.case(),
            _ if token.is("CAST") && self.eat("(") => self.cast(),
            _ if self.eat("(") => self.call(token),
            _ => self.column(token),
        }
    }

    fn column(&mut self, mut name: SqlToken<'p>) -> Parsed {
        let mut sql = name.text.to_owned();
        while self.eat(".") {
            name = self.name()?;
            sql.extend([".", name.text]);
        }
        let fallback = if name.is("true") || name.is("false") { Type::Boolean } else { Type::Dynamic };
        self.term(&sql, name.name().and_then(|name| (self.columns)(&name)).unwrap_or(fallback))
    }

    fn case(&mut self) -> Parsed {
        let subject = if self.is_at("WHEN") { None } else { Some(self.expression(0)?) };
        let mut branches = Vec::new();
        while self.eat("WHEN") {
            let mut condition = self.expression(0)?;
            if let Some(subject) = &subject {
                condition = self.compare(subject, "=", &condition)?;
            }
            self.expect("THEN")?;
            branches.push((format!("WHEN {} THEN", condition.sql(Type::Boolean)?), self.expression(0)?));
        }
        if self.eat("ELSE") {
            branches.push(("ELSE".to_owned(), self.expression(0)?));
        }
        self.expect("END")?;
        let common = Type::common(branches.iter().map(|(_, result)| result))?;
        let branches = branches.iter().map(|(head, result)| Ok(format!("{head} {}", result.sql(common)?)));
        self.term(&format!("CASE {} END", branches.collect::<Parsed<Vec<_>>>()?.join(" ")), common)
    }

    fn cast(&mut self) -> Parsed {
        let value = self.expression(0)?;
        self.expect("AS")?;
        let mut words = Vec::new();
        while let Some(word) = self.tokens.pop_if(|token| token.kind == TokenKind::Word) {
            words.push(word.text.to_ascii_lowercase());
        }
        self.expect(")")?;
        let name = words.join(" ");
        let target = Type::declared(&name);
        match target {
            Type::Text | Type::Number => self.term(&format!("CAST({} AS {name})", value.sql(target)?), target),
            // SQLite would convert the value to a number.
            Type::Dynamic => Err(invalid(&format!("must not cast to {name}")).with_hint("omit the cast")),
            Type::Date if value.known_type().is_some() => self.term(&format!("date({})", value.sql(target)?), target),
            Type::Boolean => self.term(&format!("NOT NOT {}", value.sql(target)?), target),
            Type::Date | Type::Timestamp => self.term(&value.sql(target)?, target),
        }
    }

    fn call(&mut self, function: SqlToken<'_>) -> Parsed {
        let arguments = self.list()?;
        let name = function.name().unwrap_or_default().to_ascii_lowercase();
        let (expected, result) = match name.as_str() {
            "lower" | "upper" if arguments.len() == 1 => {
                return self.term(&format!("d3b_{name}({})", as_text(&arguments[0])?), Type::Text);
            }
            "coalesce" | "ifnull" => Type::common(&arguments).map(|common| (common, common))?,
            "nullif" | "min" | "max" => match Type::common(&arguments)? {
                common if common.is_time() => return Err(invalid(&format!("applies {name}() to a date or time"))),
                common => (common, common),
            },
            "concat" | "concat_ws" | "trim" | "ltrim" | "rtrim" | "replace" => (Type::Text, Type::Text),
            "length" | "octet_length" | "instr" | "unicode" => (Type::Text, Type::Number),
            "substr" | "substring" => (Type::Text, Type::Text),
            "abs" | "round" | "floor" | "ceil" => (Type::Number, Type::Number),
            "date" => (Type::Dynamic, Type::Date),
            "datetime" => (Type::Dynamic, Type::Timestamp),
            _ => (Type::Dynamic, Type::Dynamic),
        };
        let arguments = arguments.iter().map(|argument| argument.sql(expected)).collect::<Parsed<Vec<_>>>()?;
        self.term(&format!("{}({})", function.text, arguments.join(", ")), result)
    }
}

fn as_text(term: &Term) -> Parsed<String> {
    term.sql(Type::Text).map(|sql| format!("CAST({sql} AS TEXT)"))
}

fn too_large() -> Rejection {
    Rejection::new(Code::TooLarge, "the expression is too large")
        .with_hint(format!("keep it below {} KiB, counting each use of a parameter", INPUT_BYTES_MAX >> 10))
}

fn subquery() -> Rejection {
    invalid("must not contain a subquery")
        .with_hint("a filter can only use the current row; $1 = ANY(column) searches a JSON array")
}

fn is_number(text: &str) -> bool {
    text.strip_prefix('.').unwrap_or(text).starts_with(|first: char| first.is_ascii_digit())
}

/// Returns the significant tokens. Unlike [`tokens`], it keeps each number and operator in one piece.
fn lex(mut sql: &str) -> Parsed<Vec<SqlToken<'_>>> {
    let mut all = Vec::new();
    while let Some(mut token) = tokens(sql).next() {
        match token.kind {
            TokenKind::Semicolon => return Err(invalid("must not contain a semicolon")),
            TokenKind::Quoted if !is_closed(token.text) => return Err(invalid("has an unterminated quote")),
            TokenKind::Word if token.is("SELECT") || token.is("VALUES") => return Err(subquery()),
            TokenKind::Other if is_number(sql) => {
                let belongs = |&(at, char): &(usize, char)| {
                    let is_exponent_sign = "+-".contains(char) && sql[..at].ends_with(['e', 'E']);
                    char.is_ascii_alphanumeric() || "._".contains(char) || is_exponent_sign
                };
                token.text = &sql[..sql.char_indices().take_while(belongs).count()];
            }
            TokenKind::Other => {
                let operators = OPERATORS.into_iter().flatten().filter(|operator| sql.starts_with(**operator));
                token.text = &sql[..operators.map(|operator| operator.len()).max().unwrap_or(token.text.len())];
            }
            _ => {}
        }
        sql = &sql[token.text.len()..];
        all.extend((token.kind != TokenKind::Space).then_some(token));
    }
    Ok(all)
}

fn is_closed(quoted: &str) -> bool {
    match quoted.chars().next() {
        Some('[') => quoted.ends_with(']'),
        // Embedded quotes are doubled.
        Some(quote) => quoted.matches(quote).count() % 2 == 0,
        None => false,
    }
}

/// Parses a PostgreSQL array literal such as `{1,"a b"}`.
fn elements(array: &str) -> Option<Vec<Term>> {
    let mut chars = array.strip_prefix('{')?.strip_suffix('}')?.chars().chain([',']);
    let mut elements = Vec::new();
    let mut element = String::new();
    let mut is_inside = false;
    let mut was_quoted = false;
    while let Some(char) = chars.next() {
        match char {
            '"' => (is_inside, was_quoted) = (!is_inside, true),
            '\\' => element.push(chars.next()?),
            ',' if !is_inside => {
                let element = std::mem::take(&mut element);
                if std::mem::take(&mut was_quoted) {
                    elements.push(Term::Parameter(element));
                } else if element.trim_end().eq_ignore_ascii_case("NULL") {
                    elements.push(Term::Null);
                } else if !element.is_empty() {
                    elements.push(Term::Parameter(element.trim_end().to_owned()));
                }
            }
            '{' | '}' if !is_inside => return None,
            ' ' if !is_inside && (was_quoted || element.is_empty()) => {}
            _ => element.push(char),
        }
    }
    (!is_inside).then_some(elements)
}
