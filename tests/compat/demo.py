#!/usr/bin/env python3
"""Runs `d3bd demo` for the tests in this directory. tests/cluster/cli/demo.rs pins the lines that are parsed here.

As a program, `demo.py D3BD` prints the leader's process ID and the URLs on one line, and runs until it is terminated.
"""

import re
import signal
import subprocess
import sys
import threading
from concurrent.futures import Future
from contextlib import contextmanager

TIMEOUT_SECONDS = 600


def read_output(pipe, banner):
    """Completes `banner` when the demo is ready or has exited, and then keeps the pipe from filling up."""
    text = ""
    while "Ctrl-C" not in text and (line := pipe.readline()):
        text += line
    banner.set_result(text)
    for _ in pipe:
        pass


@contextmanager
def demo_cluster(d3bd):
    """Yields the three replicas' URLs, with the leader first, and the leader's process ID."""
    demo = subprocess.Popen([d3bd, "demo"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    try:
        banner = Future()
        threading.Thread(target=read_output, args=(demo.stdout, banner), daemon=True).start()
        output = banner.result(TIMEOUT_SECONDS)
        replicas = re.findall(r"^\s*replica (\d)\s+(http://\S+)\s+pid (\d+)", output, re.MULTILINE)
        assert "Ctrl-C" in output and len(replicas) == 3, output
        leader = re.search(r"replica (\d) is the leader", output)[1]
        replicas.sort(key=lambda replica: replica[0] != leader)
        yield [url for _, url, _ in replicas], replicas[0][2]
    finally:
        # The demo deletes its data on shutdown.
        demo.terminate()
        demo.wait()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with demo_cluster(sys.argv[1]) as (urls, leader_pid):
        print(leader_pid, *urls, flush=True)
        signal.pause()
