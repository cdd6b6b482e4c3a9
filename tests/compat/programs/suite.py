"""Runs a Python test suite on plain SQLite and on the cluster, and compares the outcome of each test.

Every test that passes on plain SQLite must pass on the cluster, unless the suite's expected-failures.txt lists it. A
listed test must not pass. D3B_SUITE_TESTS selects tests in the suite's own syntax, separated by spaces.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import statement_count

sys.path.append(str(Path(__file__).resolve().parent.parent))
import effort

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ["PROGRAM_CACHE"])
ENDPOINTS = os.environ["D3B_ENDPOINTS"].split(",")
CHOSEN = os.environ.get("D3B_SUITE_TESTS", "").split()
IS_FULL = effort.IS_FULL and not CHOSEN
TIMEOUT_SECONDS = 3600


def require_dynamic_sqlite():
    import _sqlite3  # noqa: F401

    if "libsqlite3.so" not in Path("/proc/self/maps").read_text():
        sys.exit(f"{sys.executable} links SQLite statically; put your distribution's python3 first in PATH")


def virtual_environment():
    """Returns a Python that has the packages in requirements.txt."""
    requirements = HERE / "requirements.txt"
    key = hashlib.sha256(f"{sys.executable}{sys.version}{requirements.read_text()}".encode()).hexdigest()[:16]
    directory = CACHE.parent / f"venv-{key}"
    python = directory / "bin/python"
    if not (directory / "complete").exists():
        subprocess.run([sys.executable, "-m", "venv", "--clear", directory], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", "--no-compile", "-r", requirements], check=True)
        (directory / "complete").touch()
    return python


def source_distribution(python, name, version, sha256):
    """Downloads and unpacks a package's source distribution, which has the tests that its wheel omits."""
    directory = CACHE / f"{name}-{version}"
    if not directory.exists():
        with tempfile.TemporaryDirectory(dir=CACHE) as staging:
            Path(staging, "pin.txt").write_text(f"{name}=={version} --hash=sha256:{sha256}")
            options = ["--quiet", "--no-deps", "--no-build-isolation", "--no-binary", name, "-r", "pin.txt"]
            subprocess.run([python, "-m", "pip", "download", *options], cwd=staging, check=True)
            with tarfile.open(Path(staging, f"{directory.name}.tar.gz")) as archive:
                archive.extraction_filter = getattr(tarfile, "data_filter", None)
                archive.extractall(staging)
            Path(staging, directory.name).rename(directory)
    return directory


def outcomes(command, python_path, is_linked):
    """Runs a command that reports its tests with `outcomes.record`. Returns {test: (outcome, detail)}."""
    with tempfile.TemporaryDirectory() as directory:
        results = Path(directory, "outcomes")
        results.touch()
        environment = os.environ | {
            "OUTCOMES": str(results),
            "PYTHONPATH": ":".join(map(str, [*python_path, HERE])),
            "PYTHONPYCACHEPREFIX": str(CACHE.parent / "bytecode"),
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        if is_linked:
            environment["D3B_LINK_ALL"] = "suite"
            command = ["d3bctl", "run", "--", *command]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "errors": "replace"}
        process = subprocess.run(command, cwd=directory, env=environment, timeout=TIMEOUT_SECONDS, **output)
        found = {}
        for test, outcome, detail in map(json.loads, results.read_text().splitlines()):
            # A test can report several outcomes, for example for its subtests and its teardown.
            if found.get(test, ("passed",))[0] == "passed":
                found[test] = (outcome, detail)
    if process.returncode not in (0, 1) or not found:
        print(process.stdout[-4000:])
        sys.exit(f"{' '.join(map(str, command))}: exit status {process.returncode} after {len(found)} tests")
    return found


def expected_failures(directory):
    """Returns {line: regular expression} for expected-failures.txt, in which `*` matches any text."""
    patterns = {}
    for paragraph in (directory / "expected-failures.txt").read_text().split("\n\n"):
        lines = [line for line in paragraph.splitlines() if line and not line.startswith("#")]
        if lines and not paragraph.startswith("#"):
            sys.exit(f"expected-failures.txt gives no reason for {lines[0]}")
        patterns |= {line: re.compile(re.escape(line).replace(r"\*", ".*")) for line in lines}
    return patterns


def compare(directory, commands, python_path, *, target, statements_per_test):
    """Runs each command twice, and exits with 1 on an unexpected outcome.

    `target` is the fraction of tests that must pass in a full run. `statements_per_test` is the least that the server
    must see on average, which shows that the tests did not run locally.
    """
    require_dynamic_sqlite()
    plain, linked = {}, {}
    with ThreadPoolExecutor(2) as pool:
        runs = [
            (found, pool.submit(outcomes, command, [directory, *python_path], found is linked))
            for command in commands
            for found in (linked, plain)
        ]
        for found, run in runs:
            found |= run.result()

    patterns = expected_failures(directory)
    baseline = [test for test, (outcome, _) in plain.items() if outcome == "passed"]
    passed = 0
    problems = []
    for test in baseline:
        outcome, detail = linked.get(test, ("did not run", ""))
        is_listed = any(pattern.fullmatch(test) for pattern in patterns.values())
        passed += outcome == "passed"
        if outcome == "passed" and is_listed:
            problems.append(f"{test}: passes, but is listed in expected-failures.txt")
        elif outcome != "passed" and not is_listed:
            problems.append(f"{test}: {outcome}\n{detail}")
    # These are errors outside of tests, such as in setUpClass.
    problems += [f"{test}: failed\n{why}" for test, (end, why) in linked.items() if end == "failed" and test not in plain]

    statements = statement_count(ENDPOINTS)
    if not baseline or statements < statements_per_test * passed:
        problems.append(f"the server saw only {statements} statements for {passed} tests")
    if IS_FULL:
        unused = [line for line, pattern in patterns.items() if not any(map(pattern.fullmatch, plain))]
        problems += [f"{line}: is listed in expected-failures.txt, but matches no test" for line in unused]
        if passed < target * len(baseline):
            problems.append(f"fewer than {target:.0%} of the tests pass")
    for problem in problems:
        print("FAILED", problem)
    print(
        f"{directory.name}: {len(plain)} tests, {len(baseline)} pass on plain SQLite, and {passed} of those on the cluster "
        f"({passed / max(len(baseline), 1):.2%}); {statements} statements on the server"
    )
    sys.exit(1 if problems else 0)
