"""Makes the calls of a sequence. Each method returns what it has observed, or `None` if the call does not apply."""

import os
from ctypes import CFUNCTYPE, POINTER, addressof, byref, c_char_p, c_double, c_int, c_void_p, create_string_buffer, string_at

from c_api import ROW, TRANSIENT, api, wide

ROW_CALLBACK = CFUNCTYPE(c_int, c_void_p, c_int, POINTER(c_char_p), POINTER(c_char_p))


def on_statement(method):
    return lambda self, slot, *rest: method(self, self.statements[slot], *rest) if slot in self.statements else None


class Connection:
    def __init__(self, path):
        self.path = os.path.realpath(path).encode()
        self.statements = {}
        # These must be reset before their parameters change.
        self.stepped = set()
        self.open(2)

    def open(self, flags):
        handle = c_void_p()
        assert api.open_v2(self.path, byref(handle), flags, None) == 0, api.errmsg(handle)
        self.db = handle.value
        # The default differs, and tests/compat/programs/c-api checks it.
        api.busy_timeout(self.db, 5000)

    def close(self, function="close"):
        codes = [getattr(api, function)(self.db)]
        codes += [api.finalize(self.statements.pop(slot)) for slot in sorted(self.statements)]
        return codes + [api.close(self.db)] if codes[0] else codes

    def state(self):
        """Reads what a program can see of the connection and its statements, without changing them."""
        state = {name: getattr(api, name)(self.db) for name in ["errcode", "extended_errcode", "errmsg", "error_offset", "get_autocommit"]}
        state |= {name: getattr(api, name)(self.db) for name in ["changes", "total_changes", "last_insert_rowid"]}
        state["txn_state"] = api.txn_state(self.db, b"main")
        for name in ["stmt_busy", "data_count"]:
            state[name] = {slot: getattr(api, name)(stmt) for slot, stmt in self.statements.items()}
        return state

    def is_expired(self, slot):
        return bool(api.expired(self.statements[slot]))

    def anonymous(self, text):
        return "PATH" if text == self.path else text

    def reopen(self, flags, function):
        codes = self.close(function)
        self.open(flags)
        return codes

    def call(self, name, *arguments):
        return [getattr(api, name)(self.db, *arguments)]

    def db_config(self, option, value):
        current = c_int(-1)
        return api.db_config(self.db, option, value, byref(current)), current.value

    def describe(self, schema):
        schema = schema and schema.encode()
        return self.anonymous(api.db_filename(self.db, schema)), api.db_readonly(self.db, schema)

    def table_column_metadata(self, table, column):
        outputs = [c_char_p(), c_char_p(), c_int(), c_int(), c_int()]
        code = api.table_column_metadata(self.db, None, table.encode(), column.encode(), *map(byref, outputs))
        return code, [output.value for output in outputs]

    def exec(self, sql, verdict):
        rows = []
        message = c_char_p()

        def collect(_context, count, values, names):
            rows.append([(names[at], self.anonymous(values[at])) for at in range(count)])
            return verdict

        return api.exec(self.db, sql.encode(), ROW_CALLBACK(collect), None, byref(message)), message.value, rows

    def run(self, sql):
        """Runs a statement from start to end, with no other call between its steps."""
        results = [self.prepare("run", "prepare_v2", sql, False), self.metadata("run")]
        while self.step("run") == ROW:
            results.append(self.columns("run"))
        return self.finalize("run"), results

    def prepare(self, slot, function, sql, has_length):
        if slot in self.statements:
            return None
        encoded = wide(sql)[:-2] if "16" in function else sql.encode()
        text = create_string_buffer(encoded + b"\0\0")
        stmt, tail = c_void_p(), c_void_p()
        flags = [1] if function.endswith("v3") else []
        if code := getattr(api, function)(self.db, text, len(encoded) if has_length else -1, *flags, byref(stmt), byref(tail)):
            return code, stmt.value
        if not stmt:
            return code, tail.value - addressof(text)
        self.statements[slot] = stmt.value
        self.stepped.discard(stmt.value)
        names = [api.bind_parameter_name(stmt, 1 + at) for at in range(api.bind_parameter_count(stmt))]
        return code, tail.value - addressof(text), api.sql(stmt), names, api.stmt_readonly(stmt), api.stmt_isexplain(stmt)

    def finalize(self, slot):
        return api.finalize(self.statements.pop(slot)) if slot in self.statements else None

    @on_statement
    def step(self, stmt):
        self.stepped.add(stmt)
        return api.step(stmt)

    @on_statement
    def reset(self, stmt):
        self.stepped.discard(stmt)
        return api.reset(stmt)

    @on_statement
    def clear_bindings(self, stmt):
        return None if stmt in self.stepped else api.clear_bindings(stmt)

    @on_statement
    def bind(self, stmt, index, value):
        if stmt in self.stepped:
            return None
        match value:
            case None:
                code = api.bind_null(stmt, index)
            case int():
                code = api.bind_int64(stmt, index, value)
            case float():
                code = api.bind_double(stmt, index, c_double(value))
            case str():
                code = api.bind_text(stmt, index, value.encode(), -1, TRANSIENT)
            case bytes():
                code = api.bind_blob(stmt, index, value, len(value), TRANSIENT)
        return code, api.expanded_sql(stmt)

    @on_statement
    def columns(self, stmt):
        def read(at):
            kind, integer, real = api.column_type(stmt, at), api.column_int64(stmt, at), api.column_double(stmt, at)
            data = api.column_blob(stmt, at)
            content = self.anonymous(data and string_at(data, api.column_bytes(stmt, at)))
            return kind, integer, real, content

        return [read(at) for at in range(api.data_count(stmt))]

    @on_statement
    def metadata(self, stmt):
        parts = ["name", "decltype", "database_name", "table_name", "origin_name"]
        return [[getattr(api, f"column_{part}")(stmt, at) for part in parts] for at in range(api.column_count(stmt))]
