"""Generates a schema, rows and statements from a seed. `python3 generate.py SEED` prints them, one statement per line.

SQL must define each result, or a new query plan would look like a regression. So LIMIT and window frames get a total order,
REALs that are added have exact sums, and values are only grouped if equal ones are identical (see `Generator.key`).

Comments that start with "Changed:" mark the changes that docs/operations/sqlite-upgrades.md lists. They are either avoided, or
the earlier releases get equivalent SQL that does not depend on the change (see `either`).
"""

import random
import re
import sys
from dataclasses import dataclass

TABLES = ["t0", "t1", "t2"]
# Every table, view and subquery has these columns. `c` is NOCASE, `u` is untyped, and `g` is generated.
COLUMNS = ["id", "n", "m", "r", "s", "c", "u", "g", "price"]
VALUES = {
    "n": ["NULL", "-1", "0", "1", "2", "3", "5", "20", "300"],
    "m": ["NULL", "1", "2", "3"],
    "r": ["NULL", "-1.5", "0.25", "1.0", "2.0", "2.5", "20.75"],
    "s": ["NULL", "''", "'a'", "'A'", "'ab'", "'aB'", "'b'", "'us'", "'US'", "'1'", "'2'"],
    "c": ["NULL", "'a'", "'A'", "'ab'", "'AB'", "'b'", "'us'", "'Us'", "'1'"],
    "u": ["NULL", "1", "2", "3", "2.5", "'1'", "'2'", "'a'", "'A'"],
    "price": ["NULL", "29.95", "29.95", "29.95", "25.07", "0.1", "19.99"],
}
GENERATED = ["n + m", "CAST(u AS INTEGER)", "CAST(n AS TEXT)", "lower(s)", "s COLLATE NOCASE", "r * 2", "coalesce(n, 0)", "u"]
INDEXED = ["n", "m", "r", "s", "c", "u", "g", "g", "n DESC", "s COLLATE NOCASE", "c COLLATE BINARY", "n + m", "lower(s)"]
PARTIAL = ["@m IS NULL", "@n IS NOT NULL", "@m = 1", "@n > 0", "@s = 'a'", "@r = 2", "@m = 2 AND @n < 20", "@n BETWEEN 0 AND 5",
           "@m = 1 OR @m = 3", "(@m, @s) = (1, 'a')", "@c LIKE 'a%'", "@g IS NOT NULL"]


def either(ours, earlier):
    """SQL that differs between d3b and the earlier releases."""
    return f"«{ours}¦{earlier}»"


@dataclass
class Statement:
    family: str
    sql: str
    is_ordered: bool = False
    # The result may contain either of two values that compare equal, such as 'a' and 'A', or 1 and 1.0.
    is_folded: bool = False
    # The statement writes, or shows the effect of a write. If it differs, so may everything after it.
    is_write: bool = False

    def text(self, is_ours):
        return re.sub("«(.*?)¦(.*?)»", r"\1" if is_ours else r"\2", self.sql)


class Generator:
    """A `scope` is a list of table aliases, and `depth` limits the nesting."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.names = 0
        self.views = []
        self.partial = []

    def pick(self, *choices):
        """Chooses a value. A function is called for its value, so that only the chosen branch is generated."""
        choice = self.random.choice(choices)
        return choice() if callable(choice) else choice

    def maybe(self, text, chance=0.5):
        return self.pick(text) if self.random.random() < chance else ""

    def several(self, make, most, separator=", "):
        return separator.join(make() for _ in range(self.random.randint(1, most)))

    def name(self, prefix):
        self.names += 1
        return f"{prefix}{self.names}"

    def column(self, scope, *names):
        return f"{self.pick(*scope)}.{self.pick(*names)}"

    def integer(self, scope, depth=1):
        if depth == 0 or self.random.random() < 0.6:
            return self.column(scope, "id", "n", "m")
        operand = lambda: self.integer(scope, depth - 1)
        return self.pick(
            lambda: f"({operand()} {self.pick(*'+-*/%')} {self.pick(operand, '2', '3')})",
            lambda: "({0}.n + {0}.m)".format(self.pick(*scope)),
            lambda: f"coalesce({operand()}, {self.pick(operand, '0')})",
            lambda: f"CASE WHEN {self.condition(scope, depth - 1)} THEN {operand()} ELSE {self.pick(*VALUES['n'])} END",
            lambda: f"length({self.text(scope, depth - 1)})",
            lambda: f"CAST({self.column(scope, 'u', 's', 'r')} AS INTEGER)",
            lambda: self.subquery(scope, depth - 1, lambda inner: f"{self.pick('count', 'sum', 'max', 'min')}({self.integer(inner, 0)})"),
        )

    def text(self, scope, depth=1):
        if depth == 0 or self.random.random() < 0.6:
            return self.column(scope, "s", "c")
        operand = self.text(scope, depth - 1)
        return self.pick(
            f"lower({operand})", f"({operand} || '')", f"substr({operand}, 1, 1)", f"coalesce({operand}, 'A')",
            f"{operand} COLLATE {self.pick('NOCASE', 'BINARY', 'RTRIM')}", f"CAST({self.integer(scope, 0)} AS TEXT)",
        )

    def number(self, scope):
        return self.pick(lambda: self.integer(scope), lambda: self.integer(scope), lambda: self.column(scope, "r"))

    def value(self, scope, depth=1):
        return self.pick(lambda: self.integer(scope, depth), lambda: self.text(scope, depth), lambda: self.column(scope, *COLUMNS))

    def key(self, scope):
        """An expression whose values are identical if they compare equal."""
        return self.pick(lambda: self.integer(scope), lambda: self.column(scope, "m", "r", "s", "u"), lambda: f"lower({self.column(scope, 's', 'c')})")

    def comparable(self, left, right, depth):
        """Two operands that are often equal."""
        name = self.pick(*VALUES)
        return self.pick(
            lambda: (self.column(left, name), self.pick(*VALUES[name])),
            lambda: (self.column(left, name), self.column(right, name)),
            lambda: (self.integer(left, depth), self.integer(right, 0)),
            lambda: (self.text(left, depth), self.text(right, 0)),
            lambda: (self.column(left, *COLUMNS), self.pick(lambda: self.column(right, *COLUMNS), *VALUES["u"])),
        )

    def subquery(self, scope, depth, result):
        inner = [self.name("x")]
        link = " = ".join(self.comparable(inner, scope, 0))
        where = self.pick(link, link, lambda: self.condition(inner, depth), lambda: f"{link} AND {self.condition(inner + scope, depth)}")
        return f"(SELECT {result(inner)} FROM {self.pick(*TABLES, *self.views)} {inner[0]} WHERE {where})"

    def condition(self, scope, depth=1):
        operator = self.pick("=", "=", "<", "<=", ">", ">=", "<>", "IS", "IS NOT")
        name = self.pick(*VALUES)
        column, literal = self.column(scope, name), lambda: self.pick(*VALUES[name])
        negation = self.maybe("NOT ", 0.3)
        compare = lambda: f" {operator} ".join(self.comparable(scope, scope, depth))
        leaves = [
            compare, compare, compare,
            lambda: f"{column} IS {negation}NULL",
            lambda: f"{column} {negation}IN ({self.several(literal, 4)})",
            lambda: f"{column} {negation}BETWEEN {literal()} AND {literal()}",
            lambda: f"{self.text(scope, 0)} {negation}" + self.pick("LIKE 'a%'", "LIKE '%b'", "LIKE 'U_'", "GLOB 'a*'", "GLOB 'U*'"),
            lambda: f"({column}, {self.column(scope, 'm')}) {operator} ({literal()}, {self.pick(*VALUES['m'])})",
            lambda: "({})".format(self.pick(*PARTIAL).replace("@", self.pick(*scope) + ".")),
        ]
        if depth == 0 or self.random.random() < 0.5:
            return self.pick(*leaves)
        operand = lambda: self.condition(scope, depth - 1)
        return self.pick(
            lambda: f"({operand()} AND {operand()})",
            lambda: f"({operand()} OR {operand()})",
            lambda: f"({operand()} OR {operand()})",
            lambda: f"NOT ({operand()})",
            lambda: f"{negation}EXISTS {self.subquery(scope, depth - 1, lambda _: '1')}",
            lambda: f"{column} {negation}IN {self.subquery(scope, depth - 1, lambda inner: self.column(inner, name))}",
            lambda: f"({column}, {self.column(scope, 'm')}) {negation}IN "
            + self.subquery(scope, depth - 1, lambda inner: f"{inner[0]}.{name}, {inner[0]}.m"),
        )

    def where(self, scope, chance=0.6):
        return self.maybe(lambda: f" WHERE {self.condition(scope, 2)}", chance)

    def derived(self):
        """A SELECT with the usual columns."""
        alias = self.name("x")
        source = lambda: f"FROM {self.pick(*TABLES)} {alias}{self.where([alias], 0.4)}"
        plain = "id, n, m, r, s, c, u, u AS g, price"
        distinct = "m AS id, n % 2 AS n, m, 1.0 AS r, s, lower(c) AS c, m AS u, s AS g, 0.1 AS price"
        return self.pick(
            lambda: f"SELECT {', '.join(COLUMNS)} {source()}",
            lambda: f"SELECT id, {self.integer([alias])} AS n, 1 AS m, r, {self.text([alias], 0)} || '' AS s, c, u, g, price {source()}",
            lambda: f"SELECT {plain} {source()} ORDER BY {self.value([alias])}, id LIMIT 5{self.maybe(' OFFSET 1')}",
            lambda: f"SELECT {plain} {source()} UNION ALL SELECT {plain} {source()}",
            lambda: f"SELECT DISTINCT {distinct} {source()}",
            lambda: f"SELECT {distinct} {source()} {self.pick('UNION', 'EXCEPT', 'INTERSECT')} SELECT {distinct} {source()}",
            lambda: f"SELECT max(id) AS id, count(n) AS n, m, r, s, c, u, g, price {source()} GROUP BY m",
            lambda: f"SELECT id, row_number() OVER (PARTITION BY m ORDER BY id) AS n, m, r, s, c, u, g, price {source()}",
        )

    def join(self, most, only_tables=False):
        """Returns a FROM clause and its scope."""
        clause, scope = "FROM", []
        for _ in range(self.random.randint(1, most)):
            alias = self.name("x")
            table = self.pick(*TABLES) if only_tables else self.pick(*TABLES, *TABLES, *self.views, lambda: f"({self.derived()})")
            if scope:
                kind = self.pick("", "", "", "CROSS ", "LEFT ", "LEFT ", "RIGHT ", "FULL ")
                link = " = ".join(self.pick(lambda: self.comparable([alias], scope, 0), (f"{alias}.id", self.integer(scope, 0))))
                clause += f" {kind}JOIN {table} {alias} ON {link}" + self.maybe(lambda: f" AND {self.condition(scope + [alias])}", 0.3)
            else:
                clause += f" {table} {alias}"
            scope.append(alias)
        return clause, scope

    def term(self, expression):
        return expression + self.maybe(" DESC") + self.maybe(lambda: self.pick(" NULLS FIRST", " NULLS LAST"), 0.2)

    def select(self):
        source, scope = self.join(4)
        if self.random.random() < 0.2:
            return Statement("select", f"SELECT DISTINCT {self.several(lambda: self.key(scope), 3)} {source}{self.where(scope)}")
        return Statement("select", f"SELECT {self.several(lambda: self.value(scope, 2), 3)} {source}{self.where(scope)}")

    def ordered(self):
        source, scope = self.join(2, only_tables=True)
        ids = [f"{alias}.id" for alias in scope]
        order = ", ".join(map(self.term, [self.value(scope) for _ in range(self.random.randint(0, 2))] + ids))
        limit = self.maybe(lambda: f" LIMIT {self.pick(1, 3, 8)}{self.maybe(' OFFSET 2')}")
        return Statement("order", f"SELECT {', '.join(ids)} {source}{self.where(scope)} ORDER BY {order}{limit}", is_ordered=True)

    def indexed(self):
        """A query that a partial index may cover."""
        table, terms, condition = self.pick(*self.partial)
        result = self.pick(*(term.removesuffix(" DESC") for term in terms))
        result = self.pick(result, result, f"count({result})", f"id, {result}")
        where = condition.replace("@", "") + self.maybe(lambda: f" AND {self.condition([table])}", 0.3)
        return Statement("index", f"SELECT {result} FROM {table} WHERE ({where})")

    def aggregate_call(self, scope):
        call = self.pick(
            "count(*)",
            lambda: f"count({self.value(scope)})",
            lambda: f"{self.pick('sum', 'sum', 'total', 'avg', 'median')}({self.number(scope)})",
            lambda: f"{self.pick('min', 'max')}({self.key(scope)})",
            lambda: f"percentile({self.column(scope, 'price', 'price', 'n')}, {self.pick(0, 10, 35, 90, 95, 100)})",
            lambda: f"percentile_{self.pick('cont', 'disc')}({self.column(scope, 'price', 'r')}, {self.pick(0.3, 0.9, 0.99)})",
        )
        return call + self.filter(scope)

    def filter(self, scope):
        return self.maybe(lambda: f" FILTER (WHERE {self.condition(scope, 0)})", 0.4)

    def aggregate(self):
        source, scope = self.join(2)
        key = self.key(scope)
        call = lambda: self.pick(
            lambda: self.aggregate_call(scope),
            lambda: self.aggregate_call(scope),
            lambda: f"count(DISTINCT {self.value(scope)})",
            lambda: f"{self.pick('group_concat', 'json_group_array')}({self.maybe('DISTINCT ')}{key} ORDER BY {self.term(key)})",
        )
        calls = self.several(call, 3)
        if self.random.random() < 0.3:
            return Statement("aggregate", f"SELECT {calls} {source}{self.where(scope)}")
        group = self.key(scope)
        having = self.maybe(lambda: " HAVING " + self.pick("count(*) > 1", f"{group} > {self.pick(*VALUES['u'])}", f"{group} IS NOT NULL"))
        return Statement("aggregate", f"SELECT {group}, {calls} {source}{self.where(scope)} GROUP BY {group}{having}")

    def window(self):
        source, scope = self.join(self.pick(1, 1, 2), only_tables=True)
        ids = [f"{alias}.id" for alias in scope]
        unit = self.pick("ROWS", "ROWS", "GROUPS", "RANGE")
        order = [self.number(scope) if unit == "RANGE" else self.value(scope)] + (ids if unit == "ROWS" else [])
        bounds = ["UNBOUNDED PRECEDING", "2 PRECEDING", "1 PRECEDING", "CURRENT ROW", "1 FOLLOWING", "2 FOLLOWING", "UNBOUNDED FOLLOWING"]
        start = self.random.randint(0, 5)
        end = self.random.randint(max(start, 1), 6)
        exclude = self.maybe(lambda: " EXCLUDE " + self.pick("CURRENT ROW", "GROUP", "TIES", "NO OTHERS"), 0.3)
        partition = self.maybe(lambda: f"PARTITION BY {self.value(scope)} ", 0.3)
        window = f"{partition}ORDER BY {', '.join(map(self.term, order))} {unit} BETWEEN {bounds[start]} AND {bounds[end]}{exclude}"
        calls = [lambda: self.aggregate_call(scope)] * 6 + [lambda: self.pick("rank()", "dense_rank()", "percent_rank()", "cume_dist()")]
        if unit == "ROWS":
            value = self.value(scope)
            calls += [
                lambda: self.pick("row_number()", "ntile(3)", f"lag({value})", f"lead({value}, 2)"),
                lambda: self.pick(f"first_value({value})", f"last_value({value})", f"nth_value({value}, 2)"),
                lambda: f"json_group_array({value}){self.filter(scope)}",
                # Changed: the separators after an empty string.
                lambda: f"group_concat({self.integer(scope)}){self.filter(scope)}",
            ]
        results = self.several(lambda: f"{self.pick(*calls)} OVER w", 3)
        return Statement("window", f"SELECT {ids[0]}, {results} {source}{self.where(scope, 0.3)} WINDOW w AS ({window})")

    def compound_select(self):
        """A compound with two columns."""

        def part(collation=""):
            source, scope = self.join(1, only_tables=True)
            return f"SELECT {self.text(scope)}{collation}, {self.pick('0', '0', f'{scope[0]}.m')} {source}{self.where(scope, 0.3)}"

        # Which duplicate an operator keeps is undefined, and could matter to a second one with another collation.
        operators = [self.pick("UNION", "UNION", "EXCEPT", "INTERSECT")] + ["UNION ALL"] * self.pick(0, 0, 1, 2)
        operators = self.pick(operators, operators, operators[::-1])
        # Changed: in a view, CTE or trigger, the COLLATE of the ORDER BY affected which rows are duplicates.
        collated = either(" ORDER BY " + self.term(f"1 COLLATE {self.pick('NOCASE', 'NOCASE', 'BINARY')}"), "")
        order = self.pick("", "", collated, collated, " ORDER BY " + self.term(self.pick("1", "2")))
        # Changed: a SELECT after UNION ALL can provide the collation for an earlier operator.
        collation = " COLLATE BINARY" if operators[-1] == "UNION ALL" else ""
        return f"{part()} {operators[0]} {part()}" + "".join(f" {operator} {part(collation)}" for operator in operators[1:]) + order

    def compound(self):
        select = self.compound_select()
        sql = self.pick(select, f"SELECT * FROM ({select})", f"WITH both AS {self.maybe('MATERIALIZED ')}({select}) SELECT * FROM both")
        return Statement("compound", sql, is_folded=True)

    def recursive(self):
        alias = self.name("x")
        table, link = f"{self.pick(*TABLES)} {alias}", f"{alias}.{self.pick('n', 'm')} = tree.id"
        # Changed: the columns of the recursive table are NULL if an outer join has no match in it. It has one row in each step.
        outer = self.pick(f"{table} LEFT JOIN tree", f"tree RIGHT JOIN {table}")
        outer = either(f"tree.id FROM {outer} ON {link}", f"iif({link}, tree.id, NULL) FROM tree, {table}")
        step = self.pick(outer, f"tree.id FROM {table} JOIN tree ON {link}", f"tree.id FROM tree LEFT JOIN {table} ON {link}")
        step = f"SELECT {alias}.id, {step}{self.where([alias], 0.3)}"
        second = self.maybe(" UNION SELECT id + 2, id FROM tree WHERE id < 4", 0.3)
        tree = f"SELECT {self.pick(1, 2, 3)}, 0 UNION {step}{second}{self.maybe(' ORDER BY 1 DESC', 0.3)}"
        return Statement("recursive", f"WITH RECURSIVE tree(id, parent) AS ({tree}) SELECT * FROM tree")

    def query(self):
        return self.pick(self.select, self.select, self.ordered, self.indexed, self.aggregate, self.window, self.window, self.compound, self.recursive)

    def stored(self):
        """Runs a query inside a view, a trigger or CREATE TABLE AS."""
        name = self.name("stored")
        write = lambda sql: Statement("schema", sql, is_write=True)
        if self.random.random() < 0.5:
            event = self.pick("AFTER INSERT", "BEFORE INSERT")
            return [
                write(f"CREATE TABLE {name}(a, b)"),
                write(f"CREATE TABLE {name}_source(x)"),
                write(f"CREATE TRIGGER {name}_fill {event} ON {name}_source BEGIN INSERT INTO {name} {self.compound_select()}; END"),
                write(f"INSERT INTO {name}_source VALUES(1)"),
                Statement("trigger", f"SELECT * FROM {name}", is_folded=True),
            ]
        query, kind = self.pick(self.query, self.compound), self.pick("VIEW", "TABLE")
        return [write(f"CREATE {kind} {name} AS {query.sql}"), Statement("stored", f"SELECT * FROM {name}", is_folded=query.is_folded)]

    def row(self, id):
        return f"({id}, {', '.join(self.pick(*values) for values in VALUES.values())})"

    def write(self):
        """A write whose effect does not depend on the order in which it visits rows, and reads that show the effect."""
        table, other = self.random.sample(TABLES, 2)
        target = f"{table}(id, {', '.join(VALUES)})"
        rows = lambda: self.several(lambda: self.row(self.random.randint(1, 16)), 4)
        change = lambda scope: self.pick(
            lambda: f"{self.pick('n', 'm', 'u')} = {self.integer(scope, 0)} % 7 + 1",
            lambda: f"{self.pick('s', 'c', 'u')} = {self.text(scope, 0)}",
            lambda: f"r = {self.integer(scope, 0)}",
        )
        # Changed: a column of `excluded` has a collation and an affinity, so it is not compared.
        upsert = lambda: self.pick("DO NOTHING", f"DO UPDATE SET {change([table, 'excluded'])}" + self.maybe(f" WHERE {self.condition([table], 0)}"))
        sql = self.pick(
            lambda: f"INSERT OR {self.pick('REPLACE', 'IGNORE', 'ABORT')} INTO {target} VALUES {rows()}",
            lambda: f"INSERT INTO {target} VALUES {rows()} ON CONFLICT(id) {upsert()}",
            lambda: f"INSERT INTO {target} SELECT id, {', '.join(VALUES)} FROM {other} WHERE {self.condition([other])} ON CONFLICT {upsert()}",
            lambda: f"UPDATE {table} SET {change([table])} WHERE {self.condition([table], 0)}",
            lambda: f"UPDATE {table} SET {change([table, other])} FROM {other} WHERE {other}.id = {table}.n AND {self.condition([other])}",
            lambda: f"UPDATE OR IGNORE {table} SET id = {self.random.randint(1, 16)} WHERE id = {self.random.randint(1, 16)}",
            lambda: f"DELETE FROM {table} WHERE id % 3 = {self.pick(0, 1, 2)} AND {self.condition([table])}",
        )
        returning = self.maybe(lambda: f" RETURNING id, {self.value([table], 0)}")
        return [
            Statement("write", sql + returning, is_write=True),
            Statement("table", f"SELECT * FROM {table}", is_write=True),
            Statement("table", "SELECT * FROM audit", is_write=True),
            Statement("table", "SELECT * FROM child", is_write=True),
        ]

    def schema(self):
        yield "CREATE TABLE audit(id, old, new)"
        for table in TABLES:
            generated = f"{self.pick('', '', 'INTEGER ', 'TEXT ', 'REAL ')}AS ({self.pick(*GENERATED)}){self.maybe(' STORED', 0.25)}"
            columns = f"id INTEGER PRIMARY KEY, n INTEGER, m INTEGER, r REAL, s TEXT, c TEXT COLLATE NOCASE, u, g {generated}, price REAL"
            yield f"CREATE TABLE {table}({columns}){self.maybe(' WITHOUT ROWID', 0.25)}"
            yield f"INSERT INTO {table}(id, {', '.join(VALUES)}) VALUES {', '.join(map(self.row, range(1, self.random.randint(6, 15))))}"
            for is_partial in [True, True] + [False] * self.random.randint(0, 3):
                terms, condition = self.random.sample(INDEXED, self.random.randint(1, 3)), self.pick(*PARTIAL)
                self.partial += [(table, terms, condition)] * is_partial
                yield f"CREATE INDEX {self.name('i')} ON {table}({', '.join(terms)})" + f" WHERE {condition.replace('@', '')}" * is_partial
        action = lambda: self.pick("CASCADE", "SET NULL")
        yield f"CREATE TABLE child(name, parent {self.pick('', 'INTEGER', 'TEXT')} REFERENCES t0 ON DELETE {action()} ON UPDATE {action()})"
        yield "INSERT INTO child SELECT id, id FROM t0"
        column = self.pick(*COLUMNS)
        yield f"CREATE TRIGGER changed AFTER UPDATE ON t1 BEGIN INSERT INTO audit VALUES(new.id, old.{column}, new.{column}); END"
        for view in "v0", "v1":
            yield f"CREATE VIEW {view} AS {self.derived()}"
            self.views.append(view)
        if self.random.random() < 0.4:
            yield "ANALYZE"


def script(seed):
    """Returns about 300 statements for an empty database."""
    generator = Generator(seed)
    statements = [Statement("schema", sql, is_write=True) for sql in generator.schema()]
    for _ in range(8):
        statements += [generator.query() for _ in range(25)] + generator.stored() + generator.write()
    return statements + [Statement("table", "PRAGMA integrity_check")]


if __name__ == "__main__":
    print(*(statement.text(is_ours=True) for statement in script(int(sys.argv[1]))), sep=";\n", end=";\n")
