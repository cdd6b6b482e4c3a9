"""Calls the drop-in library through ctypes, with signatures from sqlite3.h. `api.step` is `sqlite3_step`."""

import os
import re
from ctypes import CDLL, c_char_p, c_double, c_int, c_int64, c_void_p, string_at
from functools import cache
from pathlib import Path

LIBRARY = next(path for path in re.split("[: ]", os.environ["LD_PRELOAD"]) if "sqlite3" in path)
HEADER = re.sub(r"/\*.*?\*/", "", Path("/usr/include/sqlite3.h").read_text(), flags=re.DOTALL)
PROTOTYPES = {name: (result, parameters) for result, name, parameters in re.findall(r"^SQLITE_API ([^;(]*?)\b(sqlite3\w+)\s*\(([^;]*)\);", HEADER, re.MULTILINE)}
ROW = 100
DONE = 101
TRANSIENT = c_void_p(-1)
called = set()


class Api:
    library = CDLL(LIBRARY)

    @cache
    def __getattr__(self, short):
        name = short if short.startswith("sqlite3") else f"sqlite3_{short}"
        called.add(name)
        function, result = getattr(self.library, name), PROTOTYPES[name][0]
        types = {r"char ?\*|filename": c_char_p, r"\*": c_void_p, "int64": c_int64, "double": c_double, r"\bvoid": None, "": c_int}
        function.restype = next(kind for pattern, kind in types.items() if re.search(pattern, result))
        return lambda *arguments: function(*(c_int64(it) if isinstance(it, int) else it for it in arguments))


api = Api()


def wide(text):
    return f"{text}\0".encode("utf-16-le")


def read_wide(address):
    length = next(length for length in range(0, 1000, 2) if string_at(address + length, 2) == b"\0\0")
    return string_at(address, length).decode("utf-16-le")
