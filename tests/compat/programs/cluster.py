"""Starts a three-replica cluster, and counts the statements that it receives."""

import re
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path

TIMEOUT_SECONDS = 120


@contextmanager
def demo_cluster(d3bd):
    """Yields the replicas' URLs, with the leader first, and the leader's process ID."""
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
            demo.terminate()


def statement_count(endpoints):
    """Counts the Hrana requests that the running replicas have served. The library sends one for each statement."""
    count = 0
    for endpoint in endpoints:
        try:
            with urllib.request.urlopen(f"{endpoint}/metrics", timeout=TIMEOUT_SECONDS) as response:
                metrics = response.read().decode()
        except (urllib.error.URLError, ConnectionError):
            continue
        samples = re.findall(r'^d3b_http_requests_total\{.*/(?:pipeline|cursor)".*"2xx"\} (\d+)$', metrics, re.MULTILINE)
        count += sum(map(int, samples))
    return count
