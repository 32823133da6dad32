"""Calls each service in the arguments 60 times in a second, with grpcio and xDS. 1 call in 80 is to a rare method."""

import collections
import itertools
import sys
import time

import grpc

channels = [grpc.insecure_channel(f"xds:///{service}") for service in sys.argv[1:]]
# grpcio cancels a call when its future is dropped.
calls = collections.deque(maxlen=1000)
for number in itertools.count():
    method = "/shop.Shop/" + ("Item" if number % 80 else "Export")
    calls.extend(channel.unary_unary(method).future(b"", timeout=10) for channel in channels)
    time.sleep(1 / 60 - time.monotonic() % (1 / 60))
