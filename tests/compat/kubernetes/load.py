#!/usr/bin/env python3
"""Write load for the Kubernetes suite. Runs on the node, in the directory with ca.crt and shop.token.

  load.py write HOST       Inserts rows until it is stopped, and logs each outcome. Never retries.
  load.py report FIRST     Summarizes the log from line FIRST on.
  load.py verify HOST...   Fails unless each host returns every acknowledged row.
"""

import collections
import http.client
import itertools
import json
import ssl
import sys
import threading
import time
from pathlib import Path

LOG = Path("load.log")
PAUSE_SECONDS = 0.05


class Client:
    def __init__(self, host):
        self.connection = http.client.HTTPSConnection(host, 8055, timeout=10, context=ssl.create_default_context(cafile="ca.crt"))
        self.headers = {"Authorization": f"Bearer {Path('shop.token').read_text().strip()}", "Content-Type": "application/json"}

    def query(self, sql):
        self.connection.request("POST", "/v1/db/shop/query", json.dumps({"sql": sql}), self.headers)
        response = self.connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise OSError(f"{response.status} {json.loads(body).get('detail')}")
        return json.loads(body)


def write(host):
    ids = itertools.count(time.time_ns() // 1000)
    log = LOG.open("ab", buffering=0)

    def run(requests_per_connection):
        client = Client(host)
        for count in itertools.count(1):
            id, outcome = next(ids), "ok"
            try:
                client.query(f"INSERT INTO orders VALUES ({id})")
            except Exception as error:
                outcome = f"{type(error).__name__}: {error}"
            log.write(f"{time.time():.3f} {id} {outcome}\n".encode())
            if outcome != "ok" or count % requests_per_connection == 0:
                client.connection.close()
            time.sleep(PAUSE_SECONDS)

    # Short connections depend on timely Service updates, and long ones on the pod draining them.
    for requests_per_connection in [1, 100, 100, sys.maxsize]:
        threading.Thread(target=run, args=[requests_per_connection]).start()


def read_log():
    return [line.split(" ", 2) for line in LOG.read_text().split("\n")[:-1]]


def report(first):
    entries = read_log()[int(first) :]
    times = sorted(float(at) for at, _, outcome in entries if outcome == "ok")
    failures = collections.Counter(outcome for _, _, outcome in entries if outcome != "ok")
    pause = max(later - earlier for earlier, later in itertools.pairwise(times))
    print(f"{failures.total()} of {len(entries)} requests failed; longest time without a write {pause:.1f} s")
    for outcome, count in failures.most_common():
        print(f"  {count} x {outcome}")


def verify(*hosts):
    acknowledged = {int(id) for _, id, outcome in read_log() if outcome == "ok"}
    assert acknowledged and hosts
    for host in hosts:
        [[stored]] = Client(host).query("SELECT json_group_array(id) FROM orders")["rows"]
        if lost := acknowledged - set(json.loads(stored)):
            sys.exit(f"{host} has lost {len(lost)} acknowledged writes, such as {min(lost)}")
    print(f"all {len(acknowledged)} acknowledged writes are on each of {len(hosts)} replicas")


if __name__ == "__main__":
    {"write": write, "report": report, "verify": verify}[sys.argv[1]](*sys.argv[2:])
