"""Makes 100 calls a second, and gives each up after a second. Prints a line of JSON for each call given up.

usage: impatient.py TARGET

TARGET is xds:///catalog for gRPC, or a URL for HTTP/1.1.
"""

import json
import sys
import threading
import time
import urllib.request

import grpc

SECONDS_MAX = 1
target = sys.argv[1]
printing = threading.Lock()


def given_up():
    with printing:
        print(json.dumps({"began": time.time() - SECONDS_MAX, "error": "given up"}), flush=True)


def call_by_grpc():
    try:
        get_item(b"", timeout=SECONDS_MAX)
    except grpc.RpcError as error:
        if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
            given_up()


def call_by_http():
    try:
        opener.open(target, timeout=SECONDS_MAX).close()
    except TimeoutError:
        given_up()
    except OSError:
        pass


if target.startswith("xds:"):
    get_item, call = grpc.insecure_channel(target).unary_unary("/trimtab.demo.v1.Catalog/GetItem"), call_by_grpc
else:
    opener, call = urllib.request.build_opener(urllib.request.ProxyHandler({})), call_by_http
stdin = threading.Thread(target=sys.stdin.read, daemon=True)
stdin.start()
while stdin.is_alive():
    threading.Thread(target=call, daemon=True).start()
    time.sleep(0.01)
