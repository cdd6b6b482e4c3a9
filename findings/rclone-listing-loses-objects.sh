#!/bin/sh
# rclone 1.73.3 from conda-forge, `rclone serve s3`. Requires micromamba.
#
# S3 lists objects by key. rclone lists them by modification time, but uses the last key of a page as the continuation
# token. If a client re-uploads that object, for example after a lost response, the listing silently ends early and
# omits unrelated objects.
#
# Observed, for the objects a to f in pages of two:
#   undisturbed:                          ab cd ef
#   b is uploaded again after page one:   ab
#   b is deleted after page one:          ab ac de f
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
micromamba create -qy -p "$folder/env" -c conda-forge rclone=1.73.3
mkdir -p "$folder/data/bucket"
python3 - "$folder" <<'PYTHON'
import re
import subprocess
import sys
import time
import urllib.parse
import urllib.request

command = [f"{sys.argv[1]}/env/bin/rclone", "serve", "s3", "--addr", "127.0.0.1:0", f"{sys.argv[1]}/data"]
server = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)


def call(method, path):
    request = urllib.request.Request(f"{url}/bucket{path}", b"x" if method == "PUT" else None, method=method)
    return urllib.request.urlopen(request).read().decode()


def listing(between):
    for key in "abcdef":
        call("PUT", f"/{key}")
        time.sleep(0.05)
    pages = [call("GET", "?list-type=2&max-keys=2")]
    call(between, "/b")
    while token := re.search("<NextContinuationToken>(.+?)<", pages[-1]):
        pages.append(call("GET", f"?list-type=2&max-keys=2&continuation-token={urllib.parse.quote(token[1])}"))
    return " ".join("".join(re.findall("<Key>(.)<", page)) for page in pages).strip()


try:
    url = next(found[0] for line in server.stderr if (found := re.search(r"http://127.0.0.1:\d+", line)))
    seen = {between: listing(between) for between in ["GET", "PUT", "DELETE"]}
finally:
    server.kill()
print(seen)
assert seen == {"GET": "ab cd ef", "PUT": "ab", "DELETE": "ab ac de f"}, "the behaviour has changed"
PYTHON
