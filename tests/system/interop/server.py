"""A grpcio server with default settings that responds after a delay.

usage: server.py SECONDS [DIR]

Serves TLS if given a certificate directory. Prints its port and exits when stdin closes.
"""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc


def get_item(_request, _context):
    time.sleep(float(sys.argv[1]))
    return b""  # An encoded message without fields.


methods = {"GetItem": grpc.unary_unary_rpc_method_handler(get_item)}
server = grpc.server(ThreadPoolExecutor())
server.add_generic_rpc_handlers(
    [grpc.method_handlers_generic_handler("trimtab.demo.v1.Catalog", methods)]
)
if len(sys.argv) > 2:
    key, certificate, ca = (
        Path(sys.argv[2], name).read_bytes() for name in ("tls.key", "tls.crt", "ca.crt")
    )
    credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
else:
    port = server.add_insecure_port("127.0.0.1:0")
server.start()
print(port, flush=True)
sys.stdin.read()
