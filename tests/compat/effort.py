"""`D3B_EFFORT` for the Python suites. shared/src/util/effort.rs defines it."""

import os

LEVEL = int(os.environ.get("D3B_EFFORT") or 1)
IS_FULL = LEVEL >= 10
