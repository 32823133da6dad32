"""The checks of the signal `responses`, through a real Envoy."""

import subprocess
import sys
import threading
import time
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from stage import NEW, OLD, ROOT, free_addresses, require

MINUTE = 60


def serve(stage, group, program, **variables):
    """Runs a program as an instance. Its last argument is its address."""
    [address] = free_addresses(1)
    run = f"run --service {stage.service} --group {group} --address {address} --endpoints {stage.registry.endpoints} --"
    stage.processes.start(group, [stage.registry.trimtab, *run.split(), *program, address], **variables)
    stage.must(f"wait {stage.service} {group} --ready 1 --timeout 2m")


def get(stage, connection, path, **headers):
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    response.read()
    stage.calls, stage.failed = stage.calls + 1, stage.failed + (response.status != 200)


def flask_cors(stage):
    for group, version in ((OLD, "5.0.1"), (NEW, "6.0.0")):
        packages = stage.processes.directory / f"packages-{group}"
        install = ["-m", "pip", "install", "--quiet", "--target", packages, "flask==3.1.2", f"flask-cors=={version}"]
        subprocess.run([ROOT / "target/clients/python/bin/python3", *install], check=True, capture_output=True)
        serve(stage, group, [sys.executable, Path(__file__).with_name("widgets.py")], PYTHONPATH=str(packages))
    connection = HTTPConnection(stage.start_envoy(stage.processes.directory / "bootstrap.json").removeprefix("http://"))

    def call():
        while not stage.processes.is_over:
            try:
                get(stage, connection, "/public/widget", origin="https://blog.example")
                get(stage, connection, "/cart", origin="https://shop.example")
            except (OSError, HTTPException):
                connection.close()
            time.sleep(0.1)

    threading.Thread(target=call, daemon=True).start()
    stage.start()
    message = stage.reaches(["rolled_back"], 15 * MINUTE)["message"]
    require("`GET /public/widget` lost the header `access-control-allow-origin`" in message, "it has another reason")


def heap_megabytes(pid):
    """Without mapped files, which the system can drop from memory at any time."""
    fields = dict(line.split(":") for line in Path(f"/proc/{pid}/status").read_text().splitlines() if " kB" in line)
    return sum(int(fields[name].split()[0]) for name in ("RssAnon", "VmSwap")) / 1e3


def random_names(stage):
    """Each of 100,000 responses has a new name of a header, of a cookie and of a field."""
    for group, release in ((OLD, "control"), (NEW, "canary")):
        serve(stage, group, ["node", ROOT / "tests/system/interop/responses.js", release])
    connection = HTTPConnection(stage.start_envoy(stage.processes.directory / "bootstrap.json").removeprefix("http://"))
    stage.start("--steps 50% --bake 1h --ignore latency")
    children = Path(f"/proc/{stage.registry.harness.pid}/task").glob("*/children")
    pids = [stage.envoy.pid, *(pid for path in children for pid in path.read_text().split())]
    require(len(pids) == 4, f"these are not Envoy and three replicas: {pids}")

    def megabytes_after(responses):
        # Many methods give more samples, because each one gets a sample a second.
        for number in range(responses):
            get(stage, connection, f"/m{number % 50}/random")
        return [heap_megabytes(pid) for pid in pids]

    before, after = megabytes_after(20_000), megabytes_after(100_000)
    numbers = ", ".join(f"{old:.1f} to {new:.1f} MB" for old, new in zip(before, after))
    require(all(new < old + 5 for old, new in zip(before, after)), f"the memory has grown: {numbers}")
    signals = stage.reaches(["progressing"], MINUTE)["targets"][0]["analysis"]["signals"]
    [signal] = (signal for signal in signals if signal["name"] == "responses")
    require(signal["verdict"] == "pass", f"the signal is {signal}")
    return f"Envoy and the replicas went from {numbers}; {signal['message']}"
