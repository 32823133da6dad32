"""A WSGI application that takes four seconds per upload."""

import time


def app(environ, start_response):
    environ["wsgi.input"].read()
    time.sleep(4)
    start_response("200 OK", [])
    return [b"stored"]
