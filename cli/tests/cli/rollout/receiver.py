"""HTTPS webhook receiver that verifies requests with the Standard Webhooks reference library.

usage: receiver.py KEY

Prints its port, then each request body. Reads each response status from a line of stdin.
"""

import http.server
import queue
import ssl
import sys
import threading

from standardwebhooks import Webhook

statuses = queue.Queue()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        event = Webhook(sys.argv[1]).verify(body, dict(self.headers))
        assert event["id"] == self.headers["webhook-id"]
        print(body, flush=True)
        status = statuses.get()
        if status == "hang":
            threading.Event().wait()
        self.send_response(int(status))
        self.end_headers()


tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("replica-1/tls.crt", "replica-1/tls.key")
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
for line in sys.stdin:
    statuses.put(line.strip())
