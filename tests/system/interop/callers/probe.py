"""Starts an RPC for each JSON line on stdin and prints each result as a JSON line.

usage: probe.py TARGET [AUTHORITY]

See probe.rs for the input format and requests.rs for the output format.
"""

import json
import sys
import time

import grpc.experimental

METHOD = "/trimtab.demo.v1.Catalog/GetItem"
REQUEST_SECONDS_MAX = 30

target, *authority = sys.argv[1:]
credentials = grpc.experimental.insecure_channel_credentials()
if target.startswith("xds:"):
    credentials = grpc.xds_channel_credentials(credentials)
options = [("grpc.client_idle_timeout_ms", 2**31 - 1)] + [
    ("grpc.default_authority", name) for name in authority
]
channel = grpc.secure_channel(target, credentials, options)
connected = grpc.channel_ready_future(channel)


def begin(request):
    started_at = time.time()

    def on_response(call):
        headers = dict(call.initial_metadata() or ()) | dict(call.trailing_metadata() or ())
        error = (
            None if call.code() == grpc.StatusCode.OK else f"{call.code().name}: {call.details()}"
        )
        names = {"release": headers.get("demo-release"), "instance": headers.get("demo-instance")}
        # Use a single write, because RPCs complete on multiple threads.
        sys.stdout.write(json.dumps({"started_at": started_at, "error": error} | names) + "\n")
        sys.stdout.flush()

    method = channel.unary_unary(request["path"] or METHOD)
    metadata = [tuple(header) for header in request["headers"]]
    method.future(b"", metadata=metadata, timeout=REQUEST_SECONDS_MAX).add_done_callback(
        on_response
    )


for line in sys.stdin:
    begin(json.loads(line))
