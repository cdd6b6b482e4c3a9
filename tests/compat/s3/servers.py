"""Starts real S3 servers on loopback, each with the bucket `backups`."""

import hashlib
import hmac
import http.client
import json
import os
import re
import secrets
import socket
import subprocess
import time
import urllib.parse

# Garage accepts only keys of this form.
KEY, SECRET, REGION = "GK" + secrets.token_hex(12), secrets.token_hex(32), "eu-test-1"
ENV = {name: value for name, value in os.environ.items() if not re.match("(?i)AWS_|D3B|.*_PROXY$", name)}
# Below the ephemeral port range.
ports = iter(range(20_000 + os.getpid() % 100 * 100, 32_000))


def free_port():
    for port in ports:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)):
                return port


def wait_for(what, find):
    deadline, last = time.monotonic() + 180, None
    while time.monotonic() < deadline:
        try:
            if found := find():
                return found
        except (OSError, http.client.HTTPException, subprocess.CalledProcessError) as error:
            last = error
        time.sleep(0.2)
    raise AssertionError(f"waited in vain for {what}: {last}")


def request(port, method, path, body=None, headers=()):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request(method, path, body, dict(headers))
        answer = connection.getresponse()
        return answer, answer.read()
    finally:
        connection.close()


class Server:
    """A server and the other processes that its test starts."""

    # Whether it rejects requests for the wrong region, and requests with 20 minutes of clock skew.
    checks_region, checks_clock = False, True
    # Whether a write implicitly creates its bucket.
    creates_buckets = False

    def __init__(self, folder):
        self.folder, self.port, self.processes = folder, free_port(), []
        self.address, self.data = f"127.0.0.1:{self.port}", folder / "store"
        self.data.mkdir()

    def spawn(self, log, *command, **env):
        with open(self.folder / f"{log}.log", "a") as out:
            env = {**ENV, "HOME": str(self.folder), **env}
            self.processes.append(subprocess.Popen(command, cwd=self.folder, env=env, stdout=out, stderr=out))
        return self.processes[-1]

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()

    def signed(self, method, path, query=()):
        """Sends a request directly, bypassing d3b's S3 client."""
        now, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256().hexdigest()
        headers = {"host": self.address, "x-amz-content-sha256": digest, "x-amz-date": now}
        query, names = urllib.parse.urlencode(sorted(dict(query).items()), quote_via=urllib.parse.quote), ";".join(headers)
        text = "\n".join([method, path, query, *map(":".join, headers.items()), "", names, digest])
        scope, key = f"{now[:8]}/{REGION}/s3/aws4_request", f"AWS4{SECRET}".encode()
        for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{hashlib.sha256(text.encode()).hexdigest()}"]:
            key = hmac.digest(key, part.encode(), "sha256")
        headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={KEY}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        answer, body = request(self.port, method, f"{path}?{query}", None, headers)
        if answer.status >= 300:
            raise OSError(body)
        return body.decode() or True

    def keys(self, prefix):
        """The first 1,000 keys."""
        return re.findall("<Key>([^<]*[^/<])</Key>", self.signed("GET", "/backups", {"list-type": 2, "prefix": prefix}))

    def create_bucket(self):
        wait_for("the server", lambda: self.signed("PUT", "/backups"))


class Minio(Server):
    program, package, checks_region = "minio", "minio-server=2025.01.20.14.49.07", True

    def start(self):
        env = dict(MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_SITE_REGION=REGION, MINIO_BROWSER="off", MINIO_UPDATE="off")
        self.spawn("store", "minio", "server", "--address", self.address, self.data, **env)
        self.create_bucket()


class Garage(Server):
    program, package, checks_region, checks_clock = "garage", "garage=2.2.0", True, False

    def admin(self, line):
        command = ["garage", "-c", "garage.toml", *line.split()]
        return subprocess.run(command, cwd=self.folder, check=True, capture_output=True, text=True).stdout

    def start(self):
        rpc = f"127.0.0.1:{free_port()}"
        (self.folder / "garage.toml").write_text(
            f'metadata_dir = "{self.data}/meta"\ndata_dir = "{self.data}/data"\nreplication_factor = 1\n'
            f'rpc_bind_addr = "{rpc}"\nrpc_public_addr = "{rpc}"\nrpc_secret = "{SECRET}"\n'
            f'[s3_api]\ns3_region = "{REGION}"\napi_bind_addr = "{self.address}"\n'
        )
        self.spawn("store", "garage", "-c", "garage.toml", "server")
        wait_for("the server", lambda: self.admin("status"))
        self.admin(f"layout assign -z here -c 1G {self.admin('node id -q')[:16]}")
        self.admin("layout apply --version 1")
        self.admin(f"key import --yes {KEY} {SECRET}")
        self.admin("bucket create backups")
        self.admin(f"bucket allow --read --write backups --key {KEY}")


class Seaweedfs(Server):
    program, package, creates_buckets = "weed", "seaweedfs=4.18", True

    def start(self):
        user = {"name": "d3b", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
        (self.folder / "s3.json").write_text(json.dumps({"identities": [user]}))
        flags = [f"-{part}.port{kind}={free_port()}" for part in ["master", "volume", "filer"] for kind in ["", ".grpc"]]
        flags += ["-s3", f"-s3.port={self.port}", f"-s3.port.grpc={free_port()}", "-s3.port.iceberg=0", "-s3.config=s3.json"]
        flags += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.volumeSizeLimitMB=64", "-volume.max=100", "-master.raftHashicorp"]
        self.spawn("store", "weed", "server", f"-dir={self.data}", *flags)
        self.create_bucket()


class Rclone(Server):
    program, package = "rclone", "rclone=1.73.3"

    def start(self):
        self.spawn("store", "rclone", "serve", "s3", "--addr", self.address, "--auth-key", f"{KEY},{SECRET}", self.data)
        self.create_bucket()


SERVERS = {server.__name__.lower(): server for server in Server.__subclasses__()}
