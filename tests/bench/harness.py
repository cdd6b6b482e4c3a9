"""Replicas on loopback and Markdown tables, for the benchmarks that are written in Python."""

import concurrent.futures
import contextlib
import http.client
import json
import os
import socket
import subprocess
import tempfile
import time

CLIENTS = 8
# Below the ephemeral range, so that no outgoing connection takes a port before its replica listens.
PORTS = iter(range(20_000, 32_768))
CHECKPOINT = ("POST", "/v1/admin/snapshot?timeout=3000s", {})


def free_port():
    """Returns a port that is free now, and that this process has not returned before."""
    for port in PORTS:
        with socket.socket() as listener, contextlib.suppress(OSError):
            listener.bind(("127.0.0.1", port))
            return port
    raise RuntimeError("no port is free")


def wait_until(what, condition):
    deadline = time.monotonic() + 3600
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.02)


class Replica:
    def __init__(self, d3bd, directory, peer, *role):
        self.port = free_port()
        self.command = [d3bd, "--data-dir", directory, "--listen", f"127.0.0.1:{self.port}", "--peer-listen", peer, *role]

    def __enter__(self):
        self.process = subprocess.Popen(self.command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def shut_down(self):
        self.process.terminate()
        self.process.wait()

    def is_ready(self):
        return self.succeeds([("GET", "/readyz", None)])

    def succeeds(self, requests):
        assert self.process.poll() is None, "d3bd has exited"
        try:
            return self.send(requests)
        except (OSError, http.client.HTTPException, AssertionError):
            return False

    def send(self, requests):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=3600)
        for method, path, body in requests:
            headers = {"content-type": "application/json"} if body is not None else {}
            connection.request(method, path, b"" if body is None else json.dumps(body).encode(), headers)
            response = connection.getresponse()
            text = response.read()
            assert response.status < 300, f"{path}: {text}"
        connection.close()
        return True

    def cpu_ms(self):
        # The clock ID that clock_getcpuclockid(3) returns on Linux.
        return time.clock_gettime(~self.process.pid << 3 | 2) * 1000

    def idle_percent(self, seconds):
        before = self.cpu_ms()
        time.sleep(seconds)
        return (self.cpu_ms() - before) / seconds / 10

    def memory_mib(self):
        with open(f"/proc/{self.process.pid}/statm") as statm:
            return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

    def cost(self, requests, checkpoint=True):
        """CPU milliseconds per request, including the checkpoint that makes the writes durable."""
        before = self.cpu_ms()
        with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(self.send, [requests[client::CLIENTS] for client in range(CLIENTS)]))
        if checkpoint:
            self.send([CHECKPOINT])
        return (self.cpu_ms() - before) / len(requests)


def members(d3bd, directory, count, *options):
    """Returns the replicas of a new cluster, which are not running yet."""
    peers = {number: f"127.0.0.1:{free_port()}" for number in range(1, count + 1)}
    role = ["--replicas", ",".join(f"{number}={peer}" for number, peer in peers.items()), *options]
    return [Replica(d3bd, f"{directory}/{number}", peer, "--id", str(number), *role) for number, peer in peers.items()]


@contextlib.contextmanager
def cluster(d3bd, count, *options):
    """Yields the replicas of a new cluster once all are ready."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as running:
        replicas = [running.enter_context(replica) for replica in members(d3bd, directory, count, *options)]
        wait_until("the cluster is ready", lambda: all(replica.is_ready() for replica in replicas))
        yield replicas


def print_table(header, rows):
    for cells in [header, ["---"] * len(header), *rows]:
        print("|", " | ".join(map(str, cells)), "|", flush=True)
