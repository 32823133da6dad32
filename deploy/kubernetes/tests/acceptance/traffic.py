"""Steady callers. By default, the client crate and grpcio call the service catalog."""

import json
import os
import threading
import time
from collections import Counter

from commands import ROOT, require, start, until

PYTHON = ROOT / "target/clients/python/bin/python"
# Calls per second of each caller.
RATE = 50
CALLERS = {
    "crate": ["trimtab", "demo", "caller", "catalog", "--rate", str(RATE)],
    "grpcio": [PYTHON, ROOT / "tests/system/interop/callers/caller.py", "xds:///catalog", str(RATE)],
}


def is_bad(release):
    """`three` is the bad release of docs/start/kubernetes.md."""
    return (release or "").startswith(("bad", "three"))


class Traffic:
    def __init__(self, callers=CALLERS, rate=RATE):
        self.callers, self.rate = callers, rate
        # The ended calls of each caller, in the order in which they began. A call that hangs holds back the later ones.
        self.calls = {name: [] for name in callers}
        self.began, self.processes = None, []

    def start(self, variables):
        self.began = time.time()
        for name, command in self.callers.items():
            process = start(name, command, env=os.environ | variables)
            self.processes.append(process)
            threading.Thread(target=self.read, args=[process, self.calls[name]], daemon=True).start()
        until("the first calls", lambda: all(self.calls.values()))

    def stop(self):
        for process in self.processes:
            process.kill()

    @staticmethod
    def read(process, calls):
        early = {}
        for call in map(json.loads, process.stdout):
            early[call["number"]] = call
            while len(calls) in early:
                calls.append(early.pop(len(calls)))

    def from_now(self):
        return Period(self, time.time())

    def after_ack(self):
        """The calls by a new route. gRPC and Envoy acknowledge it shortly before they use it, so some calls are skipped."""
        self.from_now().await_requests(self.rate)
        return self.from_now()


class Period:
    """The calls that began after a time."""

    def __init__(self, traffic, began):
        self.traffic, self.began = traffic, began

    def calls(self):
        """Waits for the calls in flight. Returns the calls of each caller."""
        now, callers = time.time(), self.traffic.calls
        require(self.traffic.began, "the callers did not start")
        until(
            "both callers end a call",
            lambda: all(calls and calls[-1]["started_at"] > now for calls in callers.values()),
            60,
            0.05,
        )
        return {name: [call for call in calls if call["started_at"] >= self.began] for name, calls in callers.items()}

    def await_requests(self, count):
        """Waits until each caller has ended `count` calls."""
        seconds = 120 + 4 * count / self.traffic.rate
        until(f"{count} calls", lambda: all(len(calls) >= count for calls in self.calls().values()), seconds)

    def shares(self, release, count):
        """Waits for `count` calls of each caller. Returns the percentage of them that `release` answered."""
        self.await_requests(count)
        releases = {name: Counter(call["release"] for call in calls[:count]) for name, calls in self.calls().items()}
        return {name: 100 * counts[release] / count for name, counts in releases.items()}

    def require_only(self, release, count=200):
        """Waits for `count` calls of each caller. `release` must have answered all calls of this period."""
        self.await_requests(count)
        for name, calls in self.calls().items():
            others = Counter(call["release"] or call["error"] for call in calls if call["release"] != release)
            require(not others, f"calls of {name} that {release} did not answer: {dict(others)}")

    def require_none_to(self, release):
        for name, calls in self.calls().items():
            count = sum(call["release"] == release for call in calls)
            require(not count, f"{release} has answered {count} calls of {name}")

    def require_no_failure(self):
        """Returns the numbers. Only the answers of a bad release may be errors."""
        self.await_requests(self.traffic.rate)
        numbers, errors = [], []
        for name, calls in self.calls().items():
            failed = [call for call in calls if call["error"] and not is_bad(call["release"])]
            numbers.append(f"{name} {len(failed)} of {len(calls):,}")
            errors += [
                f"{name} at {time.strftime('%T', time.localtime(call['started_at']))}: {call['error']}"
                for call in failed[:1]
            ]
        summary = f"failed calls: {', '.join(numbers)}"
        require(not errors, f"{summary} ({'; '.join(errors)})")
        return summary
