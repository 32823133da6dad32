"""Sends constant-rate traffic through a third-party client, printing a JSON line per request.

usage: caller.py TARGET RATE [HOST]

TARGET  xds:///catalog or 127.0.0.1:8080 for gRPC, http://127.0.0.1:8080 for HTTP/1.1
RATE    requests per second
HOST    overrides the Host header or authority

Nothing here is Trimtab-specific: gRPC reads GRPC_XDS_BOOTSTRAP itself. When stdin closes, the
script waits for in-flight requests and exits.
"""

import http.client
import itertools
import json
import os
import queue
import sys
import threading
import time

METHOD = "/trimtab.demo.v1.Catalog/GetItem"
# Longer than any real response takes. Hung requests count as failures.
REQUEST_SECONDS_MAX = 30
# Further requests wait for a free slot.
IN_FLIGHT_MAX = 256
# Limits catch-up after a stall, to avoid a burst of requests.
BEHIND_SECONDS_MAX = 0.1

print_lock = threading.Lock()


def report(number, started_at, headers, error=None):
    """Prints a result. `number` is zero-based and `started_at` is a Unix time in seconds."""
    line = json.dumps(
        {
            "number": number,
            "started_at": started_at,
            "seconds": time.time() - started_at,
            "release": headers.get("demo-release"),
            "instance": headers.get("demo-instance"),
            "error": error,
        }
    )
    with print_lock:
        print(line, flush=True)


def grpc_requests(target, host):
    """Returns a function that starts a gRPC request."""
    import grpc.experimental

    options = [("grpc.default_authority", host)] if host else []
    if os.environ.get("KEEPALIVE"):
        options += [
            ("grpc.keepalive_time_ms", 10_000),
            ("grpc.keepalive_timeout_ms", 5_000),
            ("grpc.http2.ping_timeout_ms", 5_000),
        ]
    # Uses TLS for the instances that serve it, if the bootstrap has a certificate.
    credentials = grpc.experimental.insecure_channel_credentials()
    if target.startswith("xds:"):
        credentials = grpc.xds_channel_credentials(credentials)
    channel = grpc.secure_channel(target, credentials, options=options)
    # An empty message requests item 0. Only the response metadata is used.
    get_item = channel.unary_unary(METHOD, request_serializer=bytes, response_deserializer=bytes)

    def begin(number, done):
        started_at = time.time()

        def on_response(call):
            headers = dict(call.initial_metadata() or ()) | dict(call.trailing_metadata() or ())
            code = call.code()
            error = None if code == grpc.StatusCode.OK else f"{code.name}: {call.details()}"
            report(number, started_at, headers, error)
            done()

        get_item.future(b"", timeout=REQUEST_SECONDS_MAX).add_done_callback(on_response)

    return begin


def http_requests(address, host):
    """Returns a function that starts an HTTP/1.1 request on a persistent connection."""
    waiting = queue.SimpleQueue()

    def work():
        connection = http.client.HTTPConnection(address, timeout=REQUEST_SECONDS_MAX)
        while True:
            number, started_at, done = waiting.get()
            headers, error = {}, None
            try:
                connection.request("GET", "/", headers={"Host": host or address})
                response = connection.getresponse()
                text = response.read().decode()
                headers = {name.lower(): value for name, value in response.getheaders()}
                error = None if response.status == 200 else f"{response.status}: {text}"
            except (OSError, http.client.HTTPException) as problem:
                error = f"{type(problem).__name__}: {problem}"
                connection.close()
            report(number, started_at, headers, error)
            done()

    for _ in range(16):
        threading.Thread(target=work, daemon=True).start()
    return lambda number, done: waiting.put((number, time.time(), done))


def main():
    target, rate = sys.argv[1], float(sys.argv[2])
    host = sys.argv[3] if len(sys.argv) > 3 else None
    stopping = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stopping.set()), daemon=True).start()
    is_http = target.startswith("http://")
    begin = (
        http_requests(target.removeprefix("http://"), host)
        if is_http
        else grpc_requests(target, host)
    )
    permits = threading.Semaphore(IN_FLIGHT_MAX)
    due = time.monotonic()
    numbers = itertools.count()
    while not stopping.is_set():
        due = max(due + 1 / rate, time.monotonic() - BEHIND_SECONDS_MAX)
        stopping.wait(max(0, due - time.monotonic()))
        permits.acquire()
        begin(next(numbers), permits.release)
    for _ in range(IN_FLIGHT_MAX):
        permits.acquire()


if __name__ == "__main__":
    main()
