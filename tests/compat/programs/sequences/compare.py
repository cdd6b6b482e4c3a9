"""Compares a file with a marker. D3B_EFFORT multiplies the number of sequences, and D3B_SEED=N runs only one."""

import os
import random
import sqlite3
import sys
from collections import Counter
from contextlib import closing
from dataclasses import dataclass

from connection import Connection
from differences import DIFFERENCES
from generate import SCHEMA, sequence
from mutants import COUNTEREXAMPLES, EXAMPLES

SEQUENCES = 100
PATHS = ["plain.db", "linked.db"]


@dataclass
class Step:
    """A call, with its result and the connection's state after it."""

    call: tuple
    file: dict
    marker: dict
    # Whether it is a step that has failed on the file, with a statement that needs recompiling.
    has_expired: bool = False

    def new_differences(self, previous):
        """Returns the fields that differ, except for state that has not changed since it was excused."""

        def is_new(name):
            return name == "result" or not previous or (self.file[name], self.marker[name]) != (previous.file[name], previous.marker[name])

        return {name for name in self.file if self.file[name] != self.marker[name] and is_new(name)}


def restore(path):
    with closing(sqlite3.connect(path)) as db:
        objects = db.execute("SELECT type, name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT GLOB 'sqlite_*'")
        drops = "".join(f"DROP {kind} {name};" for kind, name in objects)
        db.executescript(f"PRAGMA journal_mode = WAL; BEGIN; PRAGMA user_version = 0; {drops} {SCHEMA} COMMIT")


def excuse(steps):
    """Returns the fields of the last step that differ unexpectedly, and the rules that explain the others."""
    fields = steps[-1].new_differences(steps[-2] if steps[1:] else None)
    rules = []
    for rule in DIFFERENCES:
        if fields & rule.fields and rule(steps):
            fields -= rule.fields
            rules.append(rule)
    return fields, rules


def compare(calls, tally, mutant=None):
    """Returns the steps up to the first unexpected difference and the fields that differ, or `None`.

    `mutant` replaces fields of the marker's last observation.
    """
    for path in PATHS:
        restore(path)
    with closing(Connection(PATHS[0])) as file, closing(Connection(PATHS[1])) as marker:
        steps = []
        for count, call in enumerate(calls, 1):
            step = Step(call, *({"result": getattr(it, call[0])(*call[1:])} | it.state() for it in (file, marker)))
            if step.file["result"] is None and step.marker["result"] is None:
                continue
            step.has_expired = call[0] == "step" and step.file["result"] == 1 and file.is_expired(call[1])
            if mutant and count == len(calls):
                step.marker |= mutant
            steps.append(step)
            tally["calls"] += 1
            fields, rules = excuse(steps)
            tally.update(rule.__name__ for rule in rules)
            if fields:
                return steps, fields
            if any(rule.ends for rule in rules):
                break
    return None


def test_rules():
    for rule in DIFFERENCES:
        calls, mutants = EXAMPLES[rule]
        tally = Counter()
        assert not compare(calls, tally) and tally[rule.__name__], f"{rule.__name__} does not excuse its example"
        for mutant in mutants:
            assert compare(calls, Counter(), mutant), f"the example of {rule.__name__} passes with {mutant}"
    for calls, mutant in COUNTEREXAMPLES:
        assert not compare(calls, Counter()), f"{calls} fails without a mutant"
        assert compare(calls, Counter(), mutant), f"{calls} passes with {mutant}"


def shrink(steps, fields):
    """Removes ever shorter runs of calls, as long as one of the same fields differs."""
    size = len(steps) // 2
    while size:
        end = len(steps) - 1
        while end > 0:
            start = max(end - size, 0)
            failure = compare([step.call for step in steps[:start] + steps[end:]], Counter())
            if failure and failure[1] & fields:
                steps, fields = failure
            end = min(start, len(steps) - 1)
        size //= 2
    return steps, fields


def report(seed, steps, fields):
    print(f"D3B_SEED={seed} differs after these calls:")
    for step in steps:
        print(f"  {step.call[0]}({', '.join(map(repr, step.call[1:]))})")
    for name in sorted(fields):
        print(f"{name}\n  on a file:   {steps[-1].file[name]}\n  on a marker: {steps[-1].marker[name]}")


def seeds():
    if seed := os.environ.get("D3B_SEED"):
        return [int(seed)]
    effort = int(os.environ.get("D3B_EFFORT") or 1)
    return [*range(SEQUENCES * min(effort, 10)), *(random.getrandbits(32) for _ in range(SEQUENCES * (effort - 10)))]


def main():
    test_rules()
    tally = Counter()
    for seed in seeds():
        if failure := compare(sequence(seed), tally):
            report(seed, *shrink(*failure))
            return 1
    print(f"{tally.pop('calls')} calls; known differences: {dict(tally)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
