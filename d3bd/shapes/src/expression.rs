//! Translates a client's filter or sort order to SQL over one row, and inlines its parameters.
//!
//! Electric's clients expect PostgreSQL's semantics. The input is parsed with SQLite's grammar plus `ILIKE` and `ANY`,
//! and the output is generated from the parse, so it cannot escape enclosing parentheses. A subquery over a table is
//! returned separately, so the output reads only the current row.

use std::collections::{BTreeMap, BTreeSet};

use d3b::shape::ShapeFilter;
use d3b::sql::{SqlToken, TokenKind, quoted_name, significant_tokens, tokens};
use d3b::{Code, Reason, Rejection};

use super::term::{Affinity, Coercion, Relation, Term, Type, invalid};

/// Maximum size of an expression and its parameters, in bytes.
const INPUT_BYTES_MAX: usize = 128 << 10;
/// Maximum size of one translated subexpression, and of all of them together, in bytes.
const TERM_BYTES_MAX: usize = 4 * INPUT_BYTES_MAX;
const WORK_BYTES_MAX: usize = 32 << 20;
/// Bounds the parser's recursion.
const DEPTH_MAX: u32 = 100;
const SUBQUERIES_MAX: usize = 16;
/// Cannot occur in the input. See [`Translation::subqueries`].
pub(super) const PLACEHOLDER: char = '\0';
const JSON_EACH_COLUMNS: [(&str, Type); 4] =
    [("key", Type::Dynamic), ("value", Type::Dynamic), ("atom", Type::Dynamic), ("type", Type::Text)];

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
/// Indexes into [`OPERATORS`]: the operands of OR, of NOT and AND, and of a sign.
const CONJUNCTION: usize = 1;
const EQUALITY: usize = 2;
const UNARY: usize = 9;

/// The values of `$1`, `$2` and so on, keyed by number.
type Arguments = BTreeMap<String, String>;
type Parsed<T = Term> = Result<T, Rejection>;

#[derive(Default)]
pub(super) struct Translation {
    pub output: String,
    /// A call with constant arguments for each function in `output`, to check that it is deterministic.
    pub calls: BTreeSet<String>,
    /// Queries of other tables, with one column each. `output` has a query's index between two [`PLACEHOLDER`]s where
    /// the comma-separated results belong.
    pub subqueries: Vec<String>,
}

/// Translates a predicate. `others` are the tables named by [`subquery_tables`], or `None` if subqueries must not read tables.
pub(super) fn filter(filter: &ShapeFilter, table: &Relation, others: Option<&[Relation]>) -> Parsed<Translation> {
    let mut parser = Parser::new(&filter.sql, &filter.arguments, table, others)?;
    let filter = parser.expression(0)?.sql(Type::Boolean)?;
    parser.finish(filter)
}

/// Returns the names of the tables that a predicate's subqueries read.
pub(super) fn subquery_tables(sql: &str) -> Parsed<BTreeSet<String>> {
    if sql.len() > INPUT_BYTES_MAX {
        return Err(too_large());
    }
    let name = |tokens: &[SqlToken<'_>]| match tokens {
        [before, from, name, after] if from.is("FROM") && !before.is("DISTINCT") && after.text != "(" => name.name(),
        _ => None,
    };
    let names: BTreeSet<String> = expression_tokens(sql)?.windows(4).filter_map(name).collect();
    if names.len() > SUBQUERIES_MAX { Err(too_many_subqueries()) } else { Ok(names) }
}

/// Translates the terms of an ORDER BY clause.
pub(super) fn order(sql: &str, arguments: &Arguments, table: &Relation) -> Parsed<Translation> {
    let mut parser = Parser::new(sql, arguments, table, None)?;
    let mut keys = Vec::new();
    loop {
        let key = parser.expression(0)?;
        let is_descending = !parser.eat("ASC") && parser.eat("DESC");
        // By default, PostgreSQL sorts NULL as the largest value.
        let default = if is_descending { "FIRST" } else { "LAST" };
        let nulls = if parser.eat("NULLS") { parser.one_of(&["FIRST", "LAST"], "FIRST or LAST")? } else { default };
        let direction = if is_descending { "DESC" } else { "ASC" };
        keys.push(format!("{} {direction} NULLS {nulls}", key.comparable(Type::common([&key])?)?));
        if !parser.eat(",") {
            return parser.finish(keys.join(", "));
        }
    }
}

/// A table whose columns are in scope.
struct Scope {
    /// Named as in the input.
    table: Relation,
    /// Its quoted name in the output, which no other scope has.
    alias: String,
}

/// A parsed subquery.
struct Select {
    /// The result column.
    value: Term,
    /// The FROM and WHERE clauses.
    clauses: String,
    /// Whether it is the outermost subquery over a table, and must therefore run separately.
    is_separate: bool,
    /// For a separate EXISTS: the outer column that must equal `value`.
    correlation: Option<Correlation>,
}

/// An equality between a subquery's column and an outer column.
struct Correlation {
    outer: Term,
    /// Whether the inner column is the left operand, so that its collation applies.
    is_inner_first: bool,
}

struct Parser<'p> {
    /// The remaining tokens, in reverse order.
    tokens: Vec<SqlToken<'p>>,
    arguments: &'p Arguments,
    others: Option<&'p [Relation]>,
    /// The shape's table, then those of the enclosing subqueries.
    scopes: Vec<Scope>,
    /// The index in `scopes` of the enclosing separate subquery, which cannot use earlier scopes.
    separate: Option<usize>,
    /// Its `output` is set at the end.
    translation: Translation,
    selects: usize,
    depth: u32,
    /// Bytes of SQL generated so far.
    work: usize,
}

impl<'p> Parser<'p> {
    fn new(sql: &'p str, arguments: &'p Arguments, table: &Relation, others: Option<&'p [Relation]>) -> Parsed<Self> {
        if arguments.values().map(String::len).sum::<usize>() + sql.len() > INPUT_BYTES_MAX {
            return Err(too_large());
        }
        if sql.contains('\0') || arguments.values().any(|value| value.contains('\0')) {
            return Err(invalid("contains a NUL character"));
        }
        let mut tokens = expression_tokens(sql)?;
        tokens.reverse();
        let scopes = vec![Scope { table: table.clone(), alias: quoted_name(&table.name) }];
        let translation = Translation::default();
        Ok(Parser { tokens, arguments, others, scopes, separate: None, translation, selects: 0, depth: 0, work: 0 })
    }

    fn finish(self, output: String) -> Parsed<Translation> {
        if !self.tokens.is_empty() {
            return Err(self.unexpected("an operator or the end"));
        }
        Ok(Translation { output, ..self.translation })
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

    fn one_of(&mut self, keywords: &[&'static str], expected: &str) -> Parsed<&'static str> {
        keywords.iter().copied().find(|keyword| self.eat(keyword)).ok_or_else(|| self.unexpected(expected))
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
        self.charge(sql.len()).map(|()| Term::Sql(format!("({sql})"), result, Coercion::default()))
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
                let negated =
                    self.one_of(&["NULL", "IN", "BETWEEN", "LIKE", "ILIKE", "GLOB"], "IN, BETWEEN or LIKE")?;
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
            "IN" if !self.eat("(") => Err(unsupported_subquery()),
            "IN" if self.is_at("SELECT") => self.in_subquery(left),
            "IN" => self.list().and_then(|list| self.is_in(left, &list)),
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
                Ok(self.term(&sql, common)?.with_coercion(left.coercion()))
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
        let list = list.iter().map(|term| candidates(term, common)).collect::<Parsed<Vec<_>>>()?.concat().join(", ");
        self.term(&membership(left, common, &list)?, Type::Boolean)
    }

    /// Parses what follows `IN (`.
    fn in_subquery(&mut self, left: &Term) -> Parsed {
        let select = self.select(false)?;
        self.in_results(left, &select)
    }

    fn in_results(&mut self, left: &Term, select: &Select) -> Parsed {
        let common = Type::common([left, &select.value])?;
        let value = select.value.comparable(common)?;
        let query = format!("SELECT {value} {}", select.clauses);
        if !select.is_separate {
            return self.term(&membership(left, common, &query)?, Type::Boolean);
        }
        if left.known_type().is_none() {
            return self.constant(&membership(left, common, &query)?);
        }
        let results = self.placeholder(query);
        if common.is_time() {
            return self.term(&membership(left, common, &results)?, Type::Boolean);
        }
        if has_collate(&value) {
            return Err(invalid("has COLLATE in the result of a subquery").with_hint("move it to the left of IN"));
        }
        self.term(&inlined_membership(left.sql(common)?, left.coercion(), select, &results), Type::Boolean)
    }

    /// Parses what follows `EXISTS (`.
    fn exists(&mut self) -> Parsed {
        let select = self.select(true)?;
        let exists = format!("EXISTS (SELECT 1 {})", select.clauses);
        match &select.correlation {
            Some(Correlation { outer, .. }) => {
                let is_in = self.in_results(outer, &select)?.sql(Type::Boolean)?;
                // Unlike IN, EXISTS is never NULL. This form can still use an index.
                self.term(&format!("{is_in} AND {is_in} NOTNULL"), Type::Boolean)
            }
            None if select.is_separate => self.constant(&exists),
            None => self.term(&exists, Type::Boolean),
        }
    }

    /// A condition that depends only on other tables.
    fn constant(&mut self, condition: &str) -> Parsed {
        let result = self.placeholder(format!("SELECT {condition}"));
        self.term(&result, Type::Boolean)
    }

    fn placeholder(&mut self, query: String) -> String {
        self.translation.subqueries.push(query);
        format!("{PLACEHOLDER}{}{PLACEHOLDER}", self.translation.subqueries.len() - 1)
    }

    /// Parses `SELECT value FROM source [WHERE condition]` and the closing parenthesis.
    fn select(&mut self, is_exists: bool) -> Parsed<Select> {
        self.selects += 1;
        if self.selects > SUBQUERIES_MAX {
            return Err(too_many_subqueries());
        }
        self.expect("SELECT")?;
        self.eat("DISTINCT");
        // The result column is parsed once its table is in scope.
        let from = self.tokens.iter().rposition(|token| token.is("FROM")).ok_or_else(unsupported_subquery)?;
        let column = self.tokens.split_off(from + 1);
        self.tokens.pop();
        let source = self.source()?;
        let is_separate = self.separate == Some(self.scopes.len() - 1);

        let rest = std::mem::replace(&mut self.tokens, column);
        let mut value = if is_exists && self.eat("*") { Term::Null } else { self.expression(0)? };
        if !std::mem::replace(&mut self.tokens, rest).is_empty() {
            return Err(unsupported_subquery());
        }

        let mut correlation = None;
        let mut condition = Term::Sql("1".to_owned(), Type::Boolean, Coercion::default());
        let mut keyword = "WHERE";
        while self.eat(keyword) {
            keyword = "AND";
            let may_correlate = is_exists && is_separate && correlation.is_none();
            if may_correlate && let Some((inner, found)) = self.correlation() {
                value = inner;
                correlation = Some(found);
            } else {
                let next = self.expression(EQUALITY)?;
                condition = self.binary(&condition, "AND", &next)?;
            }
        }
        while keyword == "AND" && correlation.is_none() && self.eat("OR") {
            let next = self.expression(CONJUNCTION)?;
            condition = self.binary(&condition, "OR", &next)?;
        }
        if !self.eat(")") {
            return Err(unsupported_subquery());
        }
        self.scopes.pop();
        self.separate = self.separate.filter(|_| !is_separate);
        let clauses = format!("FROM {source} WHERE {}", condition.sql(Type::Boolean)?);
        Ok(Select { value, clauses, is_separate, correlation })
    }

    /// Parses a table or a call of `json_each`, and its alias. Opens a scope, and returns the SQL that follows FROM.
    fn source(&mut self) -> Parsed<String> {
        let name = self.name()?.name().unwrap_or_default();
        let index = self.scopes.len();
        let alias = quoted_name(&format!("{} {index}", self.scopes[0].table.name));
        self.scopes.push(Scope { table: Relation { name: String::new(), columns: Vec::new() }, alias: alias.clone() });
        let (sql, columns) = if self.eat("(") {
            if !name.eq_ignore_ascii_case("json_each") {
                return Err(unsupported_subquery());
            }
            let arguments = self.list()?.iter().map(|argument| argument.sql(Type::Text)).collect::<Parsed<Vec<_>>>()?;
            let untyped = Coercion::column(Affinity::Blob, "BINARY");
            let columns = JSON_EACH_COLUMNS.map(|(name, declared)| (name.to_owned(), declared, untyped.clone()));
            // No table can shadow a name in the temporary schema.
            (format!("temp.json_each({})", arguments.join(", ")), columns.to_vec())
        } else {
            let others = self.others.ok_or_else(|| {
                invalid("must not read a table in a subquery")
                    .with_hint("only a shape token's own filter can, or `where` without a shape token; subsets cannot")
            })?;
            let table = others.iter().find(|table| table.name.eq_ignore_ascii_case(&name));
            let table = table.ok_or_else(unsupported_subquery)?;
            self.separate.get_or_insert(index);
            (format!("main.{}", quoted_name(&table.name)), table.columns.clone())
        };
        let has_alias =
            self.eat("AS") || self.tokens.last().is_some_and(|next| next.name().is_some() && !next.is("WHERE"));
        let name = if has_alias { self.name()?.name().unwrap_or_default() } else { name };
        self.scopes[index].table = Relation { name, columns };
        Ok(format!("{sql} AS {alias}"))
    }

    /// Parses a condition that equates a column of the innermost subquery with an outer column, if one follows. Also
    /// returns the inner column.
    fn correlation(&mut self) -> Option<(Term, Correlation)> {
        // One more than the tokens in `a.b = c.d`.
        let ahead = self.tokens.iter().rev().take(8).take_while(|token| !token.is("AND") && token.text != ")");
        let ahead: Vec<SqlToken<'_>> = ahead.copied().collect();
        let equals = ahead.iter().position(|token| token.text == "=")?;
        let mut sides = [self.resolve(&ahead[..equals])?, self.resolve(&ahead[equals + 1..])?];
        let is_inner_first = sides[0].0 > sides[1].0;
        sides.sort_by_key(|(scope, _)| *scope);
        let [(outer_scope, outer), (inner_scope, inner)] = sides;
        if inner_scope + 1 != self.scopes.len() || outer_scope == inner_scope {
            return None;
        }
        self.tokens.truncate(self.tokens.len() - ahead.len());
        Some((inner, Correlation { outer, is_inner_first }))
    }

    /// Looks up `column` or `table.column`, and returns the index of its scope and its qualified name.
    fn resolve(&self, path: &[SqlToken<'_>]) -> Option<(usize, Term)> {
        let (qualifier, name) = match path {
            [name] if !name.text.starts_with('\'') => (None, name.name()?),
            [table, dot, name] if dot.text == "." => (Some(table), name.name()?),
            _ => return None,
        };
        self.scopes.iter().enumerate().rev().find_map(|(index, Scope { table, alias })| {
            let (column, declared, coercion) =
                table.column(&name).filter(|_| qualifier.is_none_or(|it| it.names(&table.name)))?;
            Some((index, Term::Sql(format!("({alias}.{})", quoted_name(column)), *declared, coercion.clone())))
        })
    }

    /// Parses what follows `= ANY`: a PostgreSQL array literal, or an expression that yields a JSON array.
    fn any(&mut self, left: &Term) -> Parsed {
        self.expect("(")?;
        if self.is_at("SELECT") {
            return self.in_subquery(left);
        }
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
        let starts_operand =
            |token: &mut SqlToken<'_>| token.kind != TokenKind::Other || ["(", "-", "+", "~"].contains(&token.text);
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
            TokenKind::Number => self.term(token.text, Type::Number),
            TokenKind::Other => {
                let operand = self.expression(UNARY)?;
                let collation = operand.coercion().collation.filter(|_| token.text == "+");
                let signed = self.term(&format!("{} {}", token.text, operand.sql(Type::Number)?), Type::Number)?;
                Ok(signed.with_coercion(Coercion { affinity: None, collation }))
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
            _ if token.is("SELECT") || token.is("VALUES") => Err(unsupported_subquery()),
            _ if token.is("EXISTS") && self.eat("(") => self.exists(),
            _ if token.is("CASE") => self.case(),
            _ if token.is("CAST") && self.eat("(") => self.cast(),
            _ if self.eat("(") => self.call(token),
            _ => self.column(token),
        }
    }

    fn column(&mut self, mut name: SqlToken<'p>) -> Parsed {
        let mut path = vec![name];
        while let Some(dot) = self.tokens.pop_if(|token| token.text == ".") {
            name = self.name()?;
            path.extend([dot, name]);
        }
        let sql: String = path.iter().map(|token| token.text).collect();
        let is_clock = ["CURRENT_DATE", "CURRENT_TIME", "CURRENT_TIMESTAMP"].into_iter().any(|word| name.is(word));
        if is_clock {
            self.translation.calls.insert(name.text.to_owned());
        }
        let is_boolean = name.is("true") || name.is("false");
        let fallback = if is_boolean { Type::Boolean } else { Type::Dynamic };
        if let [Scope { table, .. }] = &self.scopes[..] {
            let column = name.name().and_then(|name| table.column(&name));
            let (declared, coercion) = column.map_or((fallback, Coercion::default()), |it| (it.1, it.2.clone()));
            return Ok(self.term(&sql, declared)?.with_coercion(coercion));
        }
        match self.resolve(&path) {
            Some((scope, _)) if self.separate.is_some_and(|separate| scope < separate) => {
                Err(invalid(&format!("uses the outer column {sql} in a subquery over a table"))
                    .with_hint("write it as column IN (SELECT column FROM table WHERE ...)"))
            }
            // It has the schema's names, which can be far longer than the input's.
            Some((_, column)) => self.charge(column.sql(Type::Text)?.len()).map(|()| column),
            None if is_boolean || is_clock => self.term(&sql, fallback),
            None => Err(Rejection::about(Reason::NoSuchColumn, "no such column", d3b::truncate_bytes(&sql, 64))),
        }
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
            Type::Text | Type::Number => {
                let coercion = Coercion { affinity: Some(Affinity::declared(&name)), ..value.coercion() };
                Ok(self.term(&format!("CAST({} AS {name})", value.sql(target)?), target)?.with_coercion(coercion))
            }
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
        // `likelihood` only accepts a fraction.
        self.translation.calls.insert(format!("{}({})", function.text, vec!["0.5"; arguments.len()].join(", ")));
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

/// Returns the SQL for each value that `term` can stand for in a comparison.
fn candidates(term: &Term, common: Type) -> Parsed<Vec<String>> {
    match term.readings().filter(|_| common == Type::Dynamic) {
        Some(readings) => Ok(readings.to_vec()),
        None => term.comparable(common).map(|sql| vec![sql]),
    }
}

/// Returns the SQL for `left IN (values)`.
fn membership(left: &Term, common: Type, values: &str) -> Parsed<String> {
    let tests: Vec<String> = candidates(left, common)?.iter().map(|left| format!("{left} IN ({values})")).collect();
    Ok(tests.join(" OR "))
}

/// Returns the SQL for `left IN (results)`, comparing as if `results` were still the subquery. SQLite takes a list's
/// affinity and collation from `left` alone, but a subquery's from both sides.
fn inlined_membership(left: String, own: Coercion, select: &Select, results: &str) -> String {
    let inner = select.value.coercion();
    let converted = match (own.affinity, inner.affinity) {
        (None | Some(Affinity::Blob | Affinity::Text), Some(Affinity::Numeric)) => {
            Some(format!("iif({left} = CAST({left} AS NUMERIC), CAST({left} AS NUMERIC), {left})"))
        }
        (None, Some(Affinity::Text)) => {
            Some(format!("iif(typeof({left}) IN ('integer', 'real'), CAST({left} AS TEXT), {left})"))
        }
        _ => None,
    };
    let is_inner_first = select.correlation.as_ref().is_some_and(|it| it.is_inner_first);
    let collation = if is_inner_first { inner.collation } else { own.collation.or(inner.collation) };
    let collate = match collation {
        Some(name) if !has_collate(&left) => format!(" COLLATE {}", quoted_name(&name)),
        _ => String::new(),
    };
    let test = format!("{}{collate} IN ({results})", converted.unwrap_or(left));
    if (own.affinity, inner.affinity) == (Some(Affinity::Text), Some(Affinity::Blob)) {
        // The plus sign keeps numbers from becoming text. The first test can use an index.
        return format!("{test} AND +{test}");
    }
    test
}

fn has_collate(sql: &str) -> bool {
    tokens(sql).any(|token| token.is("COLLATE"))
}

fn as_text(term: &Term) -> Parsed<String> {
    term.sql(Type::Text).map(|sql| format!("CAST({sql} AS TEXT)"))
}

fn too_large() -> Rejection {
    Rejection::new(Code::TooLarge, "the expression is too large")
        .with_hint(format!("keep it below {} KiB, counting each use of a parameter", INPUT_BYTES_MAX >> 10))
}

fn unsupported_subquery() -> Rejection {
    invalid("has an unsupported subquery").with_hint(
        "use IN or EXISTS with (SELECT value FROM source WHERE ...), over one table or json_each(); \
         nest subqueries instead of joining tables",
    )
}

fn too_many_subqueries() -> Rejection {
    invalid(&format!("has more than {SUBQUERIES_MAX} subqueries"))
}

/// Returns the significant tokens, without the schemas of tables.
fn expression_tokens(sql: &str) -> Parsed<Vec<SqlToken<'_>>> {
    let mut all = Vec::new();
    for token in significant_tokens(sql) {
        match token.kind {
            TokenKind::Semicolon => return Err(invalid("must not contain a semicolon")),
            TokenKind::Quoted if token.name().is_none() => return Err(invalid("has an unterminated quote")),
            _ => all.push(token),
        }
        // Clients written for Postgres may qualify a table with its schema.
        if let [.., before, from, schema, dot] = all[..]
            && from.is("FROM")
            && !before.is("DISTINCT")
            && (schema.names("public") || schema.names("main"))
            && dot.text == "."
        {
            all.truncate(all.len() - 2);
        }
    }
    Ok(all)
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
