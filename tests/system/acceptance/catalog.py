#!/usr/bin/python3
"""A server that knows nothing about Trimtab, for the recipes to deploy.

It responds with its directory's name, which is the release. If that directory contains a file named
`broken`, a third of its responses are errors.
"""

import argparse
import random
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DIRECTORY = Path(__file__).parent
ERROR_RATE = 1 / 3 if (DIRECTORY / "broken").exists() else 0
LATENCY_SECONDS = 0.05
SERIES = "http_server_request_duration_seconds"

served, lock = Counter(), threading.Lock()


def metrics():
    with lock:
        counts = list(served.items())
    lines = []
    for status, count in counts:
        labels = f'{{method="GET",route="/item",status="{status}"}}'
        lines.append(f"{SERIES}_count{labels} {count}\n")
        lines.append(f"{SERIES}_sum{labels} {count * LATENCY_SECONDS}\n")
    return "".join(lines)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        if self.path == "/health":
            return self.respond(200, "ok")
        if self.path == "/metrics":
            return self.respond(200, metrics())

        time.sleep(LATENCY_SECONDS)
        status = 500 if random.random() < ERROR_RATE else 200
        with lock:
            served[status] += 1
        self.respond(status, DIRECTORY.name)

    def respond(self, status, body):
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--port", type=int, required=True)
ThreadingHTTPServer(("0.0.0.0", parser.parse_args().port), Handler).serve_forever()
