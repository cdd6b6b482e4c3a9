"""Calls the C API on a file and on a marker, with signatures from sqlite3.h, and fails if a function was left out."""

import os
import re
import subprocess
from ctypes import CFUNCTYPE, POINTER, byref, c_char_p, c_double, c_int, c_int64, c_void_p, cast
from ctypes import create_string_buffer, string_at
from pathlib import Path

from c_api import DONE, HEADER, PROTOTYPES, ROW, TRANSIENT, api, called, read_wide, wide

IOERR = 10


def out(function, *before, after=()):
    """Calls a function that returns a handle through a parameter."""
    handle = c_void_p()
    assert function(*before, byref(handle), *after) == 0
    return handle.value


def prepare(db, sql):
    return out(api.prepare_v2, db, sql.encode(), -1, after=[None])


def run(db, sql):
    return api.exec(db, sql.encode(), None, None, None), api.errmsg(db)


def table(db, sql):
    cells, rows, columns = POINTER(c_char_p)(), c_int(), c_int()
    assert api.get_table(db, sql.encode(), byref(cells), byref(rows), byref(columns), None) == 0, api.errmsg(db)
    result = cells[: (rows.value + 1) * columns.value]
    api.free_table(cells)
    return result


def serialize(db):
    size = c_int64()
    data = api.library.sqlite3_serialize
    called.add("sqlite3_serialize")
    data.restype = c_void_p
    Path("serialized.db").write_bytes(string_at(data(c_void_p(db), b"main", byref(size), 0), size.value))


def statements(db):
    yield run(db, "CREATE TABLE t(id INTEGER PRIMARY KEY, v BLOB); INSERT INTO t VALUES(7, x'010203'), (8, 'é');")
    yield api.changes(db), api.changes64(db), api.total_changes(db), api.total_changes64(db), api.last_insert_rowid(db)
    api.set_last_insert_rowid(db, 3)
    yield api.last_insert_rowid(db), api.extended_result_codes(db, 1), run(db, "INSERT INTO t VALUES(7, 0)")
    yield api.errcode(db), api.extended_errcode(db), read_wide(api.errmsg16(db)), api.error_offset(db), api.system_errno(db)
    yield run(db, "SELECT * FROM missing"), run(db, "SELECT (")
    for name, flags in [("prepare", []), ("prepare_v2", []), ("prepare_v3", [0])]:
        for function, encode in [(name, str.encode), (name.replace("prepare", "prepare16"), wide)]:
            sql, tail = create_string_buffer(encode("SELECT max(v) FROM t; rest") + b"\0"), c_void_p()
            stmt = out(getattr(api, function), db, sql, -1, *flags, after=[byref(tail)])
            yield api.step(stmt), api.column_bytes(stmt, 0), tail.value - cast(sql, c_void_p).value, api.finalize(stmt)

    stmt = prepare(db, "SELECT * FROM t WHERE id >= :id")
    yield api.bind_parameter_count(stmt), api.bind_parameter_index(stmt, b":id"), api.bind_parameter_name(stmt, 1)
    yield api.bind_int(stmt, 1, 7), api.bind_int(stmt, 2, 7), api.sql(stmt), api.expanded_sql(stmt), api.column_count(stmt)
    yield api.stmt_readonly(stmt), api.stmt_isexplain(stmt), api.db_handle(stmt) == db, api.next_stmt(db, None) == stmt
    for part in ["name", "decltype", "database_name", "table_name", "origin_name"]:
        yield getattr(api, f"column_{part}")(stmt, 1), read_wide(getattr(api, f"column_{part}16")(stmt, 1))
    while api.step(stmt) == ROW:
        yield api.errcode(db), api.stmt_busy(stmt), api.data_count(stmt), api.column_type(stmt, 1), api.column_int(stmt, 0)
        yield api.column_int64(stmt, 0), api.column_double(stmt, 0), api.column_text(stmt, 0), api.column_bytes16(stmt, 0)
        yield read_wide(api.column_text16(stmt, 0)), string_at(api.column_blob(stmt, 1), api.column_bytes(stmt, 1))
        value = api.value_dup(api.column_value(stmt, 1))
    yield api.close(db), api.reset(stmt), api.clear_bindings(stmt), api.step(stmt), api.expired(stmt), api.finalize(stmt)

    stmt = prepare(db, "SELECT typeof(?1) || hex(?1)")
    binds = {"null": [], "int64": [-(2**63)], "double": [c_double(float("inf"))], "value": [value], "zeroblob": [2], "zeroblob64": [3]}
    binds |= {"text": [b"a\0b", 3, TRANSIENT], "text16": [wide("é"), -1, TRANSIENT], "text64": [b"ab", 1, TRANSIENT, 1]}
    binds |= {"blob": [b"", 0, TRANSIENT], "blob64": [b"\xff", 1, TRANSIENT]}
    for kind, arguments in binds.items():
        yield getattr(api, f"bind_{kind}")(stmt, 1, *arguments), api.step(stmt), api.column_text(stmt, 0), api.reset(stmt)
    api.finalize(stmt)


def text(db):
    """Perl binds Latin-1 and binary strings as text, and Tcl encodes NUL as C0 80."""
    identity = CFUNCTYPE(None, c_void_p, c_int, POINTER(c_void_p))(lambda context, _, values: api.result_value(context, values[0]))
    yield api.create_function(db, b"identity", 1, 1, None, identity, None, None), run(db, "CREATE TABLE words(w TEXT UNIQUE)")
    utf8, utf16le, utf16be = 1, 2, 3
    values = [(b"caf\xe9", utf8), (b"caf\xe8", utf8), (b"a\xc0\x80", utf8), (bytes(range(256)), utf8)]
    values += [(b"\0\xe9", utf16be), (b"\xff\xfeb\0", utf16le), (b"a\0\x3d\xd8", utf16le)]
    for before, after in ("SELECT 1", "DELETE FROM words"), ("BEGIN", "COMMIT"):
        yield run(db, before)
        for sql in "INSERT INTO words VALUES(?) RETURNING w", "SELECT w FROM words WHERE w = ?", "SELECT identity(?)":
            stmt = prepare(db, sql)
            for value, encoding in values:
                yield api.bind_text64(stmt, 1, value, len(value), TRANSIENT, encoding), api.step(stmt), api.column_type(stmt, 0)
                yield string_at(api.column_blob(stmt, 0), api.column_bytes(stmt, 0)), api.step(stmt), api.reset(stmt)
            api.finalize(stmt)
        yield table(db, "SELECT hex(w) FROM words"), run(db, after)
    yield run(db, "DROP TABLE words")


def odd_text(db):
    """SQL that is not UTF-8 keeps its column names after a change by another connection, and does not freeze the schema."""
    other = out(api.open, api.db_filename(db, b"main"))
    run(db, "CREATE TABLE r(a INT)")
    for change in "SELECT 1", "DROP TABLE r; CREATE TABLE r(a TEXT)", "ALTER TABLE r ADD b":
        run(other, change)
        for sql in b"SELECT a, '\xe9', :x, ?1 FROM r", b"SELECT *, :x, ?1, '\xe9' FROM r":
            stmt = out(api.prepare_v2, db, sql, -1, after=[None])
            yield api.step(stmt), [api.column_name(stmt, index) for index in range(api.column_count(stmt))], api.finalize(stmt)
    for sql in b"INSERT INTO absent VALUES('\xe9')", b"SELECT absent('\xe9')", b"SELECT '\xe9' FROM FROM":
        yield api.exec(db, sql, None, None, None), api.errmsg(db)
    stmt = prepare(db, "SELECT a FROM r")
    yield run(db, "CREATE TABLE unrelated(a)"), api.expired(stmt), api.finalize(stmt), run(db, "DROP TABLE unrelated")
    # With an authorizer, every statement must be prepared locally.
    api.set_authorizer(other, allow := CFUNCTYPE(c_int)(lambda: 0), None)
    api.exec(other, b"EXPLAIN PRAGMA query_only = 1 /* \xff */", None, None, None)
    yield run(db, "ALTER TABLE r ADD c"), run(other, "SELECT c FROM r"), api.close(other), run(db, "DROP TABLE r")


def state(db):
    yield api.db_name(db, 0), api.db_readonly(db, b"main")
    yield run(db, "BEGIN; UPDATE t SET id = id + 10"), api.get_autocommit(db), api.txn_state(db, None), run(db, "ROLLBACK")
    decltype = c_char_p()
    yield api.table_column_metadata(db, None, b"t", b"v", byref(decltype), None, None, None, None), decltype.value
    yield api.db_config(db, 1002, 1, None), table(db, "PRAGMA foreign_keys")
    yield api.busy_handler(db, None, None), api.busy_timeout(db, 1234), table(db, "PRAGMA busy_timeout")
    yield api.limit(db, 9, 1) > 0, run(db, "SELECT ?, ?"), api.limit(db, 9, 999)
    # These have nothing to do without a WAL, a page cache or a shared cache.
    yield api.wal_autocheckpoint(db, 0), api.wal_hook(db, None, None), api.wal_checkpoint(db, None)
    yield api.wal_checkpoint_v2(db, None, 0, None, None), api.db_cacheflush(db), api.db_release_memory(db)
    yield api.autovacuum_pages(db, None, None, None), api.unlock_notify(db, None, None), bool(api.db_mutex(db))
    yield api.enable_load_extension(db, 0), api.collation_needed(db, None, None), api.collation_needed16(db, None, None)
    yield api.overload_function(db, b"match", 2)


def callbacks(db):
    log = []
    function = CFUNCTYPE(None, c_void_p, c_int, POINTER(c_void_p))
    double = function(lambda context, _, values: api.result_int(context, 2 * api.value_int(values[0])))
    collect = function(lambda _context, _, values: log.append(api.value_int(values[0])))
    finish = CFUNCTYPE(None, c_void_p)(lambda context: api.result_int(context, api.context_db_handle(context) == db))
    yield api.create_function(db, b"a", 1, 1, None, double, None, None), api.create_function16(db, wide("b"), 1, 1, None, double, None, None)
    yield api.create_function_v2(db, b"c", 1, 1, None, None, collect, finish, None)
    yield api.create_window_function(db, b"d", 1, 1, None, collect, finish, finish, collect, None)
    yield table(db, "SELECT a(b(id)) FROM t"), table(db, "SELECT c(id), d(-id) FROM t"), sorted(log)

    log.clear()
    trace = CFUNCTYPE(None, c_void_p, c_char_p)(lambda _, sql: log.append(sql))
    events = CFUNCTYPE(c_int, c_int)(lambda event: log.append(event) or 0)
    yield api.trace(db, trace, None), run(db, "SELECT 2"), api.profile(db, trace, None), run(db, "SELECT 1"), api.profile(db, None, None)
    yield api.trace_v2(db, 7, events, None), run(db, "SELECT 1"), api.trace_v2(db, 0, None, None), log

    stop, interrupt = CFUNCTYPE(c_int)(lambda: 1), CFUNCTYPE(c_int)(lambda: api.interrupt(db) or 0)
    yield api.set_authorizer(db, stop, None), run(db, "DELETE FROM t"), api.set_authorizer(db, None, None)
    for handler in [stop, interrupt]:
        api.progress_handler(db, 1, handler, None)
        assert run(db, "SELECT * FROM t a, t b, t c") == (9, b"interrupted")
    api.progress_handler(db, 0, None, None)


def copies(db):
    blob, buffer = out(api.blob_open, db, b"main", b"t", b"v", 8, 1), create_string_buffer(3)
    yield api.blob_reopen(blob, 7), api.blob_bytes(blob), api.blob_write(blob, b"\0", 1, 1), api.blob_write(blob, b"ab", 2, 2)
    yield api.blob_read(blob, buffer, 3, 0), buffer.raw, api.blob_close(blob), table(db, "SELECT typeof(v), hex(v) FROM t")

    serialize(db)
    yield table(out(api.open16, wide("serialized.db")), "SELECT id FROM t")

    memory = out(api.open, b":memory:")
    for source, destination in [(db, memory), (memory, db)]:
        backup = api.backup_init(destination, b"main", source, b"main")
        yield api.backup_step(backup, -1), api.backup_remaining(backup), api.backup_pagecount(backup) > 1, api.backup_finish(backup)
        yield table(destination, "SELECT name FROM sqlite_master ORDER BY name"), table(destination, "SELECT id FROM t")
        run(memory, "CREATE TABLE restored(a)")


def vacuum(db):
    def into(db, expression, name):
        """Returns the outcome, and the contents of the file."""
        stmt = prepare(db, f"VACUUM {expression}")
        api.bind_text(stmt, 1, name.encode(), -1, TRANSIENT)
        outcome = api.step(stmt), api.finalize(stmt), api.errmsg(db)
        contents = outcome[0] == DONE and table(out(api.open, name.encode()), "SELECT id, hex(v) FROM t")
        Path(name).unlink(missing_ok=True)
        return outcome, contents

    expressions = ["'copy.db'", "?;", "(SELECT 'copy' FROM t) || '.db'", "'file:' || :name || '?mode=rwc'", "NULL", "1", "'missing/copy.db'"]
    for expression in expressions:
        yield into(db, f"INTO {expression}", "copy.db")
    yield into(db, "main INTO ?", "copy.db"), run(db, "VACUUM temp INTO 'copy.db'"), Path("copy.db").exists()
    for contents in [b"", b"other data" * 100, Path("serialized.db").read_bytes()]:
        Path("copy.db").write_bytes(contents)
        yield into(db, "INTO ?", "copy.db")
    for before, after in ("BEGIN", "ROLLBACK"), ("PRAGMA query_only = 1", "PRAGMA query_only = 0"):
        yield run(db, before), into(db, "INTO ?", "copy.db"), run(db, after)
    readonly = out(api.open_v2, api.db_filename(db, b"main"), after=[1, None])
    result = into(readonly, "INTO ?", "copy.db")
    assert result[1], result
    yield result, run(readonly, "VACUUM"), api.close(readonly)

    # A download suspends this index.
    run(db, "CREATE TABLE prices(a REAL); INSERT INTO prices VALUES(1.0 / 3); CREATE UNIQUE INDEX shown ON prices('EUR ' || a)")
    serialize(db)
    yield run(db, "VACUUM INTO 'copy.db'"), run(db, "DROP TABLE prices")
    for name in "copy.db", "serialized.db":
        copy = out(api.open, name.encode())
        yield run(copy, "INSERT INTO prices SELECT * FROM prices"), table(copy, "PRAGMA integrity_check"), api.close(copy)
    Path("copy.db").unlink()


def locks(db):
    """A read-only connection takes no write lock, and a timeout replaces a busy handler."""
    path = api.db_filename(db, b"main")
    readonly = out(api.open_v2, path, after=[1, None])
    other = out(api.open, path)
    calls = []
    handler = CFUNCTYPE(c_int)(lambda: calls.append(1) or 0)
    yield run(readonly, "BEGIN IMMEDIATE"), api.busy_timeout(db, 0), run(db, "BEGIN IMMEDIATE"), run(readonly, "COMMIT")
    yield api.busy_handler(other, handler, None), run(other, "PRAGMA busy_timeout = 1"), run(other, "DELETE FROM t"), calls
    yield run(db, "ROLLBACK"), api.close(readonly), api.close(other)

    # SQLITE_OPEN_READWRITE | SQLITE_OPEN_URI
    readonly = out(api.open_v2, b"file:" + path + b"?mode=rw&mode=ro", after=[0x42, None])
    yield run(readonly, "BEGIN; CREATE TEMP TABLE t(a)"), api.step(delete := prepare(readonly, "DELETE FROM t"))
    yield run(readonly, "ROLLBACK"), api.step(delete), api.finalize(delete), api.close(readonly), table(db, "SELECT id FROM t")

    run(db, "CREATE TABLE pragma_cache_size(a); INSERT INTO pragma_cache_size VALUES(1)")
    yield table(db, "SELECT * FROM pragma_cache_size"), run(db, "DROP TABLE pragma_cache_size")
    yield table(db, "WITH pragma_busy_timeout(a) AS (SELECT 5) SELECT * FROM pragma_busy_timeout")
    for name in "main.pragma_database_list", "'pragma_database_list'":
        yield table(db, f"SELECT file != '' FROM {name} WHERE name = 'main'")


def observe(path):
    db = out(api.open_v2, path, after=[6, None])
    results = [repr(result) for part in [statements, text, odd_text, state, callbacks, copies, vacuum, locks] for result in part(db)]
    return [*results, api.db_filename(db, b"main").endswith(path), api.close_v2(db)]


def check_refusals():
    db = out(api.open, b"linked.db")
    stmt = prepare(db, "SELECT ?")

    def refused(name, *arguments):
        run(db, "")
        getattr(api, name)(*arguments, *[0] * 9)
        assert re.fullmatch(rb"d3b: .* is not supported on a linked database", api.errmsg(db)), (name, api.errmsg(db))

    for name in ["db_status", "deserialize", "drop_modules", "file_control", "load_extension", "snapshot_get", "snapshot_open", "snapshot_recover", "sqlite3session_create"]:
        refused(name, db)
    for name in ["", "_strm", "_v2", "_v2_strm"]:
        refused(f"sqlite3changeset_apply{name}", db)
    for name in ["stmt_scanstatus", "transfer_bindings"]:
        refused(name, stmt)
    refused("bind_pointer", stmt, 1)
    # MAINDBNAME, ENABLE_TRIGGER, RESET_DATABASE and REVERSE_SCANORDER.
    for option, value in [(1000, b"other"), (1003, 0), (1009, 1), (1019, 1)]:
        refused("db_config", db, option, value)
    # Older headers do not declare these.
    for name in ["carray_bind", "stmt_explain"]:
        PROTOTYPES.setdefault(f"sqlite3_{name}", ("int", ""))
        refused(name, stmt)
    for name, text in [("", b"nocase"), ("_v2", b"nocase"), ("16", wide("nocase"))]:
        refused(f"create_collation{name}", db, text, 1)

    set_subtype = CFUNCTYPE(None, c_void_p)(lambda context: api.result_subtype(context, 1))
    api.create_function(db, b"typed", 0, 1, None, set_subtype, None, None)
    assert b"sqlite3_result_subtype is not supported" in run(db, "SELECT typed()")[1]

    # These can be registered, and the statements that need them fail.
    callback = CFUNCTYPE(c_int)(lambda: 0)
    for hook in ["commit_hook", "rollback_hook", "update_hook", "preupdate_hook"]:
        getattr(api, hook)(db, callback, None)
        assert f"sqlite3_{hook} is not supported".encode() in run(db, "DELETE FROM t")[1]
        getattr(api, hook)(db, None, None)
    api.create_collation(db, b"own", 1, None, callback)
    assert re.search(b"custom collations; use .* a sort key", run(db, "SELECT v FROM t ORDER BY v COLLATE own")[1])
    assert re.search(b"^d3b: ATTACH .* its own connection", run(db, "ATTACH 'plain.db' AS other")[1])
    assert table(db, "SELECT count(*) FROM t")[1] == b"2"


def check_differences():
    """Checks the differences that docs/reference/c-api.md lists."""
    Path("offline.db").write_bytes(re.sub(rb"127\.0\.0\.1:\d+", b"127.0.0.1:1", Path("linked.db").read_bytes()))
    os.environ["D3B_LINKS"] = f"app={Path('offline.db').resolve()}"
    assert run(out(api.open, b"offline.db"), "SELECT * FROM t")[0] == IOERR
    Path("linked.db").chmod(0o444)
    db = out(api.open, b"linked.db")
    assert api.db_readonly(db, b"main") == 0 and run(db, "INSERT INTO t VALUES(20, CAST(x'ff' AS TEXT))")[0] == 0
    api.set_last_insert_rowid(db, 3)
    assert table(db, "SELECT last_insert_rowid()")[1] == b"20"
    # Only the server has `sha256`.
    for sql in b"SELECT 1 AS \xe9", b"SELECT sha256(1) AS \xe9", b"SELECT :\xe9", b"EXPLAIN SELECT '\xe9'":
        assert api.exec(db, sql, None, None, None) != 0 and b"invalid UTF-8" in api.errmsg(db), sql
    sql = b"SELECT hex('\xe9') || :x || count(*) FROM t WHERE sha256(id) NOT NULL /* \xe9 */ AND id = 20; rest"
    stmt = out(api.prepare_v2, db, sql, -1, after=[None])
    assert api.bind_parameter_count(stmt) == 1 and api.bind_int(stmt, 1, 7) == 0 and api.step(stmt) == ROW
    assert api.column_text(stmt, 0) == b"E971" and "'\ufffd') || 7 ||" in api.expanded_sql(stmt).decode()
    assert api.column_name(stmt, 0).startswith(b"hex(?2") and api.finalize(stmt) == 0
    assert (timeout := table(db, "PRAGMA busy_timeout")[1]) == b"10000", timeout
    # Only the server gets as far as the second function.
    assert run(db, "SELECT sha256(1), missing(1)")[0] != 0 and api.error_offset(db) == 18
    assert f'"{api.libversion().decode()}"' in HEADER and api.compileoption_used(b"D3B_PATCHES") == 0

    stmt = prepare(db, "SELECT id FROM t WHERE id >= 20")
    assert api.step(stmt) == ROW and run(db, "INSERT INTO t VALUES(21, x'00')")[0] == 0 and api.step(stmt) == DONE
    assert api.stmt_status(stmt, 4, 0) == 0 and read_wide(api.errmsg16(db)) == "no more rows available"

    ignore_reads = CFUNCTYPE(c_int, c_void_p, c_int)(lambda _, action: 2 if action == 20 else 0)
    assert run(db, "SELECT 'a' REGEXP 'a'")[0] == 0
    api.set_authorizer(db, ignore_reads, None)
    assert b"SQLITE_IGNORE" in run(db, "SELECT v FROM t")[1] and run(db, "SELECT 'b' REGEXP 'b'")[0] != 0
    api.set_authorizer(db, None, None)

    assert run(db, "BEGIN; CREATE TRIGGER noop AFTER UPDATE ON t BEGIN SELECT 1; END")[0] == 0
    assert api.blob_open(db, b"main", b"t", b"v", 21, 1, byref(c_void_p())) != 0 and b"with triggers" in api.errmsg(db)
    assert api.serialize(db, b"main", None, 0) is None and b"commit it first" in api.errmsg(db)
    run(db, "ROLLBACK")

    # A copy never differs from the snapshot of the open transaction.
    other = out(api.open, b"linked.db")
    assert run(db, "BEGIN IMMEDIATE")[0] == 0 and api.serialize(db, b"main", None, 0) is not None, api.errmsg(db)
    assert run(db, "ROLLBACK; BEGIN; SELECT * FROM t")[0] == 0 and api.serialize(db, b"main", None, 0) is not None
    assert run(other, "UPDATE t SET v = x'01' WHERE id = 21")[0] == 0 and api.close(other) == 0
    assert api.serialize(db, b"main", None, 0) is None and b"has changed since" in api.errmsg(db)
    assert run(db, "COMMIT")[0] == 0

    assert run(db, "CREATE TEMP TABLE scratch(a)")[0] == 0 and table(db, "SELECT last_insert_rowid()")[1] == b"21"
    # Only the server has this function, and a download suspends the index.
    assert run(db, "CREATE TABLE p(a REAL); INSERT INTO p VALUES(1.0 / 3); CREATE INDEX hashed ON p(sha256('' || a))")[0] == 0
    assert run(db, "CREATE INDEX portable ON p(a); CREATE INDEX rebuilt ON p('' || a); ANALYZE p")[0] == 0
    analyzed = "SELECT group_concat(idx) FROM (SELECT idx FROM sqlite_stat1 WHERE idx IN ('portable', 'rebuilt') ORDER BY 1)"
    assert table(db, analyzed)[1] == b"portable,rebuilt"
    memory = out(api.open, b":memory:")
    for source, destination in [(db, memory), (memory, db)]:
        backup = api.backup_init(destination, b"main", source, b"main")
        assert api.backup_step(backup, -1) == DONE and api.backup_finish(backup) == 0
    assert table(memory, analyzed)[1] == b"portable"
    assert run(db, "CREATE UNIQUE INDEX unique_hash ON p(sha256('' || a))")[0] == 0
    assert api.serialize(db, b"main", None, 0) is None and b"d3bctl download" in api.errmsg(db)
    assert table(db, "SELECT last_insert_rowid()")[1] == b"0" and b"no such table" in run(db, "SELECT a FROM scratch")[1]

    api.auto_extension(extension := CFUNCTYPE(c_int)(lambda: 0))
    assert api.open(b"linked.db", byref(failed := c_void_p())) != 0 and b"sqlite3_auto_extension" in api.errmsg(failed)
    api.cancel_auto_extension(extension)


for index, (expected, actual) in enumerate(zip(observe(b"plain.db"), observe(b"linked.db"), strict=True)):
    assert expected == actual, f"result {index}\n  on a file:   {expected}\n  on a marker: {actual}"
check_refusals()
check_differences()

real = next(line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines() if re.search(r"libsqlite3\.so\.0\.", line))
symbols = subprocess.check_output(["nm", "-D", "--defined-only", "--just-symbols", real], text=True).split()
public = [name for name in symbols if re.match("sqlite3(_|session|change|rebaser)", name)]
assert len(public) > 250 and not (missing := [name for name in public if not hasattr(api.library, name)]), missing

# These only read a limit, configure the schema copy, or run inside a module or hook that the cluster never calls.
INERT = r"sqlite3_(str_new|create_module|rtree_|declare_vtab|vtab_|preupdate_(?!hook))"
uses_handle = [name for name in public if re.search(r"\bsqlite3(_stmt|_blob|_backup)? ?\*", PROTOTYPES.get(name, ("", ""))[1])]
assert not (unchecked := [name for name in uses_handle if name not in called and not re.match(INERT, name)]), unchecked
print(f"{len(public)} symbols exported; {len(uses_handle)} take a handle, and {len(called & set(uses_handle))} of those were called")
