"""Sends 20 requests per second with a one-second timeout.

usage: impatient.py TARGET

TARGET is xds:///catalog for gRPC, or a URL for HTTP/1.1.
"""

import contextlib
import sys
import threading
import time
import urllib.request

import grpc

SECONDS_MAX = 1
target = sys.argv[1]


def call_by_grpc():
    with contextlib.suppress(grpc.RpcError):
        get_item(b"", timeout=SECONDS_MAX)


def call_by_http():
    with contextlib.suppress(OSError):
        opener.open(target, timeout=SECONDS_MAX).close()


if target.startswith("xds:"):
    get_item, call = (
        grpc.insecure_channel(target).unary_unary("/trimtab.demo.v1.Catalog/GetItem"),
        call_by_grpc,
    )
else:
    opener, call = urllib.request.build_opener(urllib.request.ProxyHandler({})), call_by_http
stdin = threading.Thread(target=sys.stdin.read, daemon=True)
stdin.start()
while stdin.is_alive():
    threading.Thread(target=call, daemon=True).start()
    time.sleep(0.05)
