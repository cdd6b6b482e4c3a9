"""`D3B_EFFORT` for the Python suites. shared/src/util/effort.rs defines it."""

import os

IS_FULL = int(os.environ.get("D3B_EFFORT") or 1) >= 10
