#!/usr/bin/env python3
"""Runs `d3bd demo` for the tests in this directory. tests/cluster/cli/demo.rs pins the lines that are parsed here.

As a program, `demo.py D3BD` prints the leader's process ID and the URLs on one line, and runs until it is terminated.
"""

import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

TIMEOUT_SECONDS = 600


@contextmanager
def demo_cluster(d3bd):
    """Yields the three replicas' URLs, with the leader first, and the leader's process ID."""
    with tempfile.NamedTemporaryFile() as log, subprocess.Popen([d3bd, "demo"], stdout=log, stderr=log) as demo:
        try:
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while "Ctrl-C" not in (output := Path(log.name).read_text()):
                assert demo.poll() is None and time.monotonic() < deadline, output
                time.sleep(0.1)
            leader = re.search(r"replica (\d) is the leader", output)[1]
            replicas = re.findall(r"^\s*replica (\d)\s+(http://\S+)\s+pid (\d+)", output, re.MULTILINE)
            assert len(replicas) == 3, output
            replicas.sort(key=lambda replica: replica[0] != leader)
            yield [url for _, url, _ in replicas], replicas[0][2]
        finally:
            # The demo deletes its data on shutdown.
            demo.terminate()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with demo_cluster(sys.argv[1]) as (urls, leader_pid):
        print(leader_pid, *urls, flush=True)
        signal.pause()
