"""Counts the statements that a cluster receives."""

import re
import urllib.error
import urllib.request

TIMEOUT_SECONDS = 120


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
