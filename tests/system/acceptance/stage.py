"""The processes of a check: three replicas, demo servers, and one kind of caller."""

import json
import os
import signal
import socket
import subprocess
import threading
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
CLIENTS = ROOT / "target/clients/python/bin"
PYTHON_CALLER = ROOT / "tests/system/interop/callers/caller.py"
OLD, NEW = "v41", "v42"
ENDS = ("completed", "rolled_back", "taken_over")


class Failed(Exception):
    """A check did not pass."""


def require(condition, message):
    if not condition:
        raise Failed(message)


def until(what, seconds, probe, interval=1.0):
    """Returns the first true result of `probe`."""
    deadline = time.monotonic() + seconds
    while not (result := probe()):
        require(time.monotonic() < deadline, f"not within {seconds} s: {what}")
        time.sleep(interval)
    return result


# Sockets that do not listen. Linux assigns their ports to no other socket, and a server can still listen on them.
RESERVATIONS = []


def free_addresses(count):
    sockets = [socket.socket() for _ in range(count)]
    for reserved in sockets:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
    RESERVATIONS.extend(sockets)
    return [f"127.0.0.1:{reserved.getsockname()[1]}" for reserved in sockets]


def listens(address):
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


class Processes:
    """Starts programs with their logs in `directory`. `close` kills them."""

    def __init__(self, directory):
        directory.mkdir(parents=True)
        self.directory, self.started, self.lock, self.is_over = directory, [], threading.Lock(), False

    def start(self, name, command, stdout=None, **variables):
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("TRIMTAB_")}
        with self.lock, open(self.directory / f"{name}.log", "a") as log:
            require(not self.is_over, "interrupted")
            files = {"stdin": subprocess.PIPE, "stdout": stdout or log, "stderr": log}
            process = subprocess.Popen(command, **files, text=True, env=inherited | variables, process_group=0)
            self.started = [other for other in self.started if other.poll() is None] + [process]
        return process

    def close(self):
        with self.lock:
            self.is_over = True
            for process in reversed(self.started):
                if process.poll() is None:
                    # The whole group, because the replicas are children of the harness.
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()


class Registry:
    """Three replicas of the Rust harness. Its program test-registry must be beside `trimtab`."""

    def __init__(self, trimtab, processes, tls=False, flags=()):
        self.trimtab, self.processes = trimtab, processes
        settings = ["--replicas=3", "--ports=xds,eureka", *["--tls"] * tls, "--", *flags]
        command = [Path(trimtab).with_name("test-registry"), trimtab, processes.directory, *settings]
        self.harness = processes.start("harness", command, subprocess.PIPE, TMPDIR=str(processes.directory))
        described = self.answer()
        self.certificates = described["certificates"] and Path(described["certificates"])
        self.eureka = [replica["eureka"] for replica in described["replicas"]]
        self.endpoints = ",".join(replica["address"] for replica in described["replicas"])
        self.tell("start", 1, 2, 3)

    def tell(self, *words):
        """Sends a command to the harness, and waits until it is done."""
        print(*words, file=self.harness.stdin, flush=True)
        self.answer()

    def answer(self):
        line = self.harness.stdout.readline()
        require(line, "the harness has ended: see harness.log")
        return json.loads(line)

    def start(self, *ids):
        """Starts replicas, and does not wait until they serve."""
        self.tell("launch", *ids)

    def kill(self, *ids):
        self.tell("kill", *ids)

    def leader(self):
        return (self.json("cluster status") or {}).get("leader_id")

    def run(self, line):
        """Runs a command of `trimtab`. Returns its exit code and its output."""
        tls = [f"--tls={self.certificates}/operator-ann"] if self.certificates else []
        command = [self.trimtab, "--endpoints", self.endpoints, *tls, *line.split()]
        process = self.processes.start("commands", command, subprocess.PIPE)
        output, _ = process.communicate()
        return process.returncode, output

    def json(self, line):
        """The result of a command, or None if it has none."""
        _, output = self.run(f"{line} --output json")
        result = json.loads(output or "null")
        return None if isinstance(result, dict) and "error" in result else result


class Stage:
    """A service with an old and a new release, and its caller."""

    def __init__(self, service, registry, processes):
        self.service, self.registry, self.processes = service, registry, processes
        self.servers, self.ready, self.envoy = {}, {OLD: 0, NEW: 0}, None
        self.calls, self.failed, self.first_new_request, self.started = 0, 0, None, None

    def must(self, line):
        code, output = self.registry.run(line)
        require(code == 0, f"`trimtab {line}` ended with {code}")
        return output

    def serve(self, group, flags="", instances=10, name=None, latency="20ms"):
        """Starts instances in one process. `name` is for `plant`, and begins their ids."""
        name = name or group
        line = f"demo server {self.service} {group} {name} --instances {instances} --latency {latency} --random {flags}"
        command = [self.registry.trimtab, *line.split(), "--endpoints", self.registry.endpoints]
        self.servers[name] = self.processes.start(name, command)
        self.ready[group] += instances
        self.must(f"wait {self.service} {group} --ready {self.ready[group]} --timeout 2m")

    def register(self, group, address):
        """Registers a server that already runs."""
        line = f"register {self.service} {group} {address} --endpoints {self.registry.endpoints}"
        self.processes.start(group, [self.registry.trimtab, *line.split()])
        self.must(f"wait {self.service} {group} --ready 1 --timeout 2m")

    def plant(self, faults, *names):
        for name in names:
            print(faults, file=self.servers[name].stdin, flush=True)

    def call(self, client="crate", rate=100):
        """Starts the caller. `client` is crate, grpcio or envoy."""
        variables = {}
        if client == "crate":
            command = [self.registry.trimtab, "demo", "caller", self.service, f"--rate={rate}"]
            command += ["--endpoints", self.registry.endpoints]
        else:
            config = self.processes.directory / "bootstrap.json"
            if client == "grpcio":
                config.write_text(self.must(f"xds bootstrap {self.service}"))
                target, variables = f"xds:///{self.service}", {"GRPC_XDS_BOOTSTRAP": str(config)}
            else:
                target = self.start_envoy(config)
            # At this rate the first call comes after all checks have ended.
            command = [CLIENTS / "python3", PYTHON_CALLER, target, str(rate or 1e-5), self.service]
        caller = self.processes.start("caller", command, subprocess.PIPE, **variables)
        threading.Thread(target=self.count, args=[caller.stdout], daemon=True).start()
        until("the first call", 60, lambda: self.calls or not rate)

    def start_envoy(self, config, options=""):
        [address] = free_addresses(1)
        config.write_text(self.must(f"xds bootstrap --for envoy --listen {address} {options} {self.service}"))
        self.run_envoy(config, address)
        return f"http://{address}"

    def run_envoy(self, config, address):
        flags = "--disable-hot-restart --concurrency 1 --log-level warning".split()
        self.envoy = self.processes.start("envoy", [CLIENTS / "envoy", "--config-path", config, *flags])
        until("Envoy listens", 60, lambda: listens(address))

    def count(self, lines):
        for call in map(json.loads, lines):
            self.calls += 1
            if call["error"] and "no such item" not in call["error"]:
                self.failed += 1
            # A call without a release has hung.
            if call["release"] != OLD:
                self.first_new_request = min(self.first_new_request or call["started_at"], call["started_at"])

    def start(self, flags=""):
        self.started = time.time()
        self.must(f"rollout start {self.service} {NEW} --no-wait {flags}")

    def rollout(self):
        """The newest rollout, or None while no replica has a leader."""
        status = self.registry.json(f"rollout status {self.service}")
        return status["rollout"] if status and not status["possibly_stale"] else None

    def reaches(self, states, seconds, share=None):
        """Waits until the rollout has one of `states`, at `share` percent. Fails if it ends in another way."""

        def probe():
            rollout = self.rollout()
            if rollout and rollout["state"] in states and share in (None, share_of(rollout)):
                return rollout
            require(not rollout or rollout["state"] not in ENDS, f"it is not {' or '.join(states)}")

        return until(" or ".join(states), seconds, probe, interval=2.0)

    def weights(self):
        return until("the route", 10, lambda: self.registry.json(f"resolve {self.service}"))["route"]["weights"]

    def summary(self):
        """The state of the rollout, and what the caller saw."""
        calls = f"{self.failed} of {self.calls} calls failed"
        if not (rollout := self.started and self.rollout()):
            return calls
        state = f"{rollout['state']} at {share_of(rollout):g}%"
        return f"{state}, {time.time() - self.started:.0f} s after the start; {calls}; \"{rollout['message']}\""


def share_of(rollout):
    """The share of the last step that it reached, in percent."""
    shares = [*rollout["plan"]["steps_basis_points"], 10_000]
    return 0 if rollout["step"] is None else shares[rollout["step"]] / 100
