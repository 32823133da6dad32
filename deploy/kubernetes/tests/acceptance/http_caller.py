"""Plain HTTP client for the cart Service. Never retries, and prints a JSON line per request.

usage: http_caller.py HOST_HEADER close|keep-alive REQUESTS_PER_SECOND
"""

import http.client
import itertools
import json
import select
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

host, mode, rate = sys.argv[1:]
address, local = socket.gethostbyname("cart.shop.svc.cluster.local"), threading.local()


def call(number, started_at):
    connection = vars(local).setdefault(
        "connection", http.client.HTTPConnection(address, timeout=20)
    )
    release = None
    # Like any connection pool, discard connections that the server has closed.
    if connection.sock and select.select([connection.sock], [], [], 0)[0]:
        connection.close()
    try:
        connection.request("GET", "/", headers={"Host": host, "Connection": mode})
        response = connection.getresponse()
        release, body = response.getheader("demo-release"), response.read()
        error = None if response.status == 200 else f"{response.status} {body}"
    except (OSError, http.client.HTTPException) as failure:
        error = repr(failure)
        connection.close()
    line = json.dumps(
        {"number": number, "started_at": started_at, "release": release, "error": error}
    )
    print(line + "\n", end="", flush=True)


with ThreadPoolExecutor(512) as pool:
    for number in itertools.count():
        pool.submit(call, number, time.time())
        time.sleep(1 / int(rate))
