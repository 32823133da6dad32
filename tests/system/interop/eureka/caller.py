"""Registers using py-eureka-client and prints catalog's ports every second.

usage: caller.py HOST:PORT
"""

import sys
import time

from py_eureka_client import eureka_client

client = eureka_client.init(
    eureka_server=f"http://{sys.argv[1]}/eureka",
    app_name="python",
    instance_host="127.0.0.1",
    instance_ip="127.0.0.1",
    instance_port=3,
    renewal_interval_in_secs=2,
)
while True:
    instances = (
        client.applications.get_application("CATALOG").up_instances if client.applications else []
    )
    print("ports", *(instance.port.port for instance in instances), flush=True)
    time.sleep(1)
