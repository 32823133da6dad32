"""An HTTP server that injects faults the demo servers don't support.

As with a demo server, each line on stdin replaces the faults.
"""

import argparse
import random
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("address", help="HOST:PORT")
parser.add_argument(
    "--fail-bucket", default="none", help="fail every request in this sticky bucket"
)
parser.add_argument(
    "--body-delay", type=float, default=0, help="the seconds between the headers and the body"
)
parser.add_argument(
    "--throttle", type=float, default=0, help="the fraction of requests that get a 429"
)
arguments = parser.parse_args()


def read_faults():
    global arguments
    for line in sys.stdin:
        arguments = parser.parse_args([arguments.address, *line.split()])


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        if self.headers.get("trimtab-bucket") == arguments.fail_bucket:
            self.send_response(500)
        else:
            self.send_response(429 if random.random() < arguments.throttle else 200)
        self.send_header("content-length", "2")
        self.end_headers()
        time.sleep(arguments.body_delay)
        self.wfile.write(b"ok")

    def log_message(self, *_):
        pass


threading.Thread(target=read_faults, daemon=True).start()
host, port = arguments.address.split(":")
ThreadingHTTPServer((host, int(port)), Handler).serve_forever()
