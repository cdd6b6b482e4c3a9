"""An S3 proxy that drops, delays and duplicates requests. It also emulates the instance metadata service."""

import collections
import http.server
import itertools
import json
import threading
import time

from servers import KEY, SECRET, request

FAULTS = ["drop the request", "drop the answer", "cut the answer", "delay", "double", "busy"]


class Proxy(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, target, tls=None):
        super().__init__(("127.0.0.1", 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.target, self.url = target, f"http{'s' if tls else ''}://127.0.0.1:{self.server_port}"
        # `faults` lists the faults for the next requests. `seen` counts injected faults and connections.
        self.faults, self.seen = iter([]), collections.Counter()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def misbehave(self):
        """Injects a fault into every seventh request."""
        self.faults = itertools.cycle([step for fault in FAULTS for step in [fault] + [None] * 6])

    def handle_error(self, *_):
        """Clients are killed in the middle of requests."""


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def setup(self):
        super().setup()
        self.server.seen["connections"] += 1

    def answer(self, status, body, headers=(), is_cut=False):
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ["content-length", "transfer-encoding", "connection"]:
                self.send_header(name, value)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body[: len(body) // 2] if is_cut else body)
        self.close_connection = is_cut

    def forward(self):
        length = int(self.headers.get("Content-Length", 0))
        body, fault = self.rfile.read(length), next(self.server.faults, None)
        self.server.seen[fault] += 1
        self.close_connection = True
        if self.path.startswith("/latest/"):
            role = {"AccessKeyId": KEY, "SecretAccessKey": SECRET, "Token": "", "Expiration": "2100-01-01T00:00:00Z"}
            return self.answer(200, json.dumps(role).encode() if self.path.endswith("/role") else b"role")
        if fault == "drop the request" or len(body) < length:
            return
        if fault == "busy":
            return self.answer(503, b"<Error><Code>SlowDown</Code></Error>")
        if fault == "web page":
            return self.answer(200, b"<html><body>Welcome</body></html>")
        for _ in range(2 if fault == "double" else 1):
            answer, content = request(self.server.target, self.command, self.path, body or None, self.headers.items())
        if fault == "delay":
            time.sleep(0.1)
        if fault == "stay silent":
            self.rfile.read()
        elif fault != "drop the answer":
            self.answer(answer.status, content, answer.getheaders(), fault == "cut the answer")

    do_GET = do_POST = do_PUT = do_DELETE = forward
