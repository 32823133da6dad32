"""The checks. Each takes a Stage, raises Failed if it does not pass, and may return numbers for its line."""

import random
import sys
import threading
import time
from datetime import datetime
from functools import partial
from http.client import HTTPConnection
from pathlib import Path

from responses import flask_cors, random_names
from stage import NEW, OLD, free_addresses, require, share_of, until

MINUTE = 60
# The interval of the analysis stays at its default.
SHORT = "--step-time 5s --bake 60s"
# Each minute of the judge lasts 24 s, so a baseline needs 72 s. The latency would measure the machine.
FAST = "--step-time 2s --ignore latency"
BASELINE_SECONDS = 80
# The longest time until a call that hangs is given up, and printed.
CALLER_DEADLINE = 30
ALL = 10_000


def releases(stage, old="", new="", client="crate", rate=100, latency="20ms"):
    stage.serve(OLD, old, latency=latency)
    stage.serve(NEW, new, latency=latency)
    stage.call(client, rate)


def seconds(timestamp):
    return datetime.fromisoformat(timestamp.replace("Z", "+00:00")).timestamp()


def is_shipped(stage, limit):
    stage.reaches(["completed"], limit)
    require(stage.weights() == {NEW: ALL}, "the new release does not have all calls")


def is_rolled_back(stage, limit, reason=""):
    """Returns the time of the rollback. Its message must have the `reason`."""
    rollout = stage.reaches(["rolled_back"], limit)
    require(stage.weights() == {OLD: ALL}, "the old release does not have all calls")
    require(reason in rollout["message"], f"it was not rolled back for: {reason}")
    return seconds(rollout["changed_at"])


def is_held(stage, limit, reason, share=None):
    """Waits for a hold whose message has the `reason`. An earlier hold may have another one."""
    has_reason = lambda: reason in stage.reaches(["held"], limit, share)["message"]
    until(f"a hold for: {reason}", limit, has_reason, interval=2.0)


def shares(stage):
    """Each share that the new release has had, in percent."""
    history = sorted(stage.registry.json(f"history {stage.service}"), key=lambda change: change["revision"])
    return [change["after"]["weights"].get(NEW, 0) // 100 for change in history if change["before"]]


def healthy(stage):
    releases(stage)
    stage.start("--wait")
    minutes = (time.time() - stage.started) / MINUTE
    is_shipped(stage, 0)
    require(15 <= minutes <= 17, f"it took {minutes:.1f} min")
    require(stage.failed == 0, "calls failed")
    return f"exit 0 after {minutes:.1f} min"


def dead(fault, stage):
    releases(stage, new=fault)
    stage.start()
    rolled_back_at = is_rolled_back(stage, 5 * MINUTE)
    time.sleep(CALLER_DEADLINE)
    took = rolled_back_at - stage.first_new_request
    require(took <= 60 and stage.failed < 60, f"rolled back {took:.0f} s after its first call")
    return f"rolled back {took:.0f} s after its first call"


def fails_2_percent(client, stage):
    releases(stage, new="--fail 2%", client=client)
    stage.start()
    took = is_rolled_back(stage, 16 * MINUTE) - stage.started
    require(took <= 6 * MINUTE, f"rolled back after {took:.0f} s")
    return f"rolled back after {took:.0f} s"


def slower(stage):
    releases(stage, new="--slow 1.5")
    stage.start(SHORT)
    took = is_rolled_back(stage, 10 * MINUTE, "latency") - stage.started
    return f"rolled back after {took:.0f} s"


def queues(stage):
    # 100 calls a second of 60 ms keep 6 of 10 instances busy.
    releases(stage, old="--serial", new="--serial", latency="60ms")
    stage.start(SHORT)
    is_shipped(stage, 10 * MINUTE)


def shared_outage(client, stage):
    releases(stage, client=client)
    shares = [1, 5, 25, 50, 90]
    # The pauses keep each outage within its step. Failures roll a paused rollout back too.
    stage.start(f"{SHORT} --pause-at {','.join(f'{share}%' for share in shares)}")
    for share in shares:
        stage.reaches(["paused"], 6 * MINUTE, share)
        stage.plant("--fail 20%", OLD, NEW)
        time.sleep(MINUTE)
        stage.plant("", OLD, NEW)
        time.sleep(10)
        stage.reaches(["paused"], 10, share)
        stage.must(f"rollout resume {stage.service}")
    is_shipped(stage, 5 * MINUTE)
    return "an outage of a minute in each of 5 steps"


def dead_old_instance(client, stage):
    stage.serve(OLD, instances=9)
    stage.serve(OLD, "--fail 100%", instances=1, name="dead")
    stage.serve(NEW, "--fail 8%")
    stage.call(client)
    stage.start(SHORT)
    is_rolled_back(stage, 8 * MINUTE)


def faulty_canary(client, stage):
    stage.serve(OLD)
    stage.serve(NEW, instances=9)
    stage.serve(NEW, instances=1, name="faulty")
    # An instance that callers eject at once fails too few calls to be proven faulty.
    stage.must(f"policy {stage.service} --eject-after off --no-wait")
    stage.call(client)
    stage.start(SHORT)
    stage.reaches(["progressing"], 5 * MINUTE, share=50)
    stage.plant("--fail 100%", "faulty")
    named, end = {}, time.time() + MINUTE
    while time.time() < end:
        alarms = (stage.registry.json(f"status {stage.service}") or {}).get("alarms", [])
        require(not any((alarm["action"] or {}).get("kind") == "rollback" for alarm in alarms), f"a rollback is advised: {alarms}")
        said = [("an alarm", alarm["message"]) for alarm in alarms]
        said.append(("the rollout", (stage.rollout() or {}).get("message", "")))
        named = {source: message for source, message in said if "faulty-1" in message} | named
        time.sleep(2)
    stage.plant("", "faulty")
    is_shipped(stage, 10 * MINUTE)
    require(named, "the instance was not named")
    return "; ".join(f'{source} said "{message}"' for source, message in named.items())


def kills(stage):
    """Has a registry of its own."""
    registry, delays = stage.registry, []

    def kill_in(state):
        for kills_all in (False, True):
            before = stage.reaches([state], 5 * MINUTE)
            killed = (1, 2, 3) if kills_all else (until("a leader", 10, registry.leader),)
            registry.kill(*killed)
            killed_at = time.time()
            if kills_all:
                registry.start(*killed)
            after = until("a rollout", 30, stage.rollout, 0.2)
            same = all(after[field] == before[field] for field in ("id", "state", "step"))
            require(same, f"{state} at {share_of(before):g}% became {after['state']} at {share_of(after):g}%")
            if state in ("progressing", "paused", "held"):
                is_judged = lambda: (stage.rollout() or after)["step_elapsed_ms"] > after["step_elapsed_ms"]
                until(f"an interval is judged while {state}", 30, is_judged, 0.2)
            delays.append((time.time() - killed_at, f"{state}, {'all' if kills_all else 'leader'}"))
            if not kills_all:
                registry.start(*killed)
                until("three replicas", 30, lambda: registry.run("cluster status")[0] == 0)

    stage.serve(OLD)
    stage.serve(NEW, "--slow 1.5", instances=1, name="first")
    stage.call()
    stage.start("--steps 25%,50%,90% --step-time 45s --bake 45s --pause-at 25% --report-only")
    kill_in("starting")
    stage.serve(NEW, "--slow 1.5", instances=9)
    kill_in("progressing")
    kill_in("paused")
    stage.must(f"rollout resume {stage.service}")
    is_held(stage, 8 * MINUTE, "because of --report-only")
    kill_in("held")
    stage.plant("", "first", NEW)
    is_shipped(stage, 8 * MINUTE)
    kill_in("completed")

    history = sorted(registry.json(f"history {stage.service}"), key=lambda change: change["revision"])
    moves = [change for change in history if change["before"]]
    steps = [(change["after"]["weights"].get(NEW), seconds(change["at"])) for change in moves]
    require([share for share, _ in steps] == [2_500, 5_000, 9_000, ALL], f"the steps were {steps}")
    times = [round(end - begin) for (_, begin), (_, end) in zip(steps, steps[1:])]
    require(all(time >= least for time, least in zip(times, [45, 45, 90])), f"the steps took {times} s")

    stage.must(f"rollback {stage.service} {NEW} --no-wait")
    kill_in("rolled_back")
    delay, case = max(delays)
    numbers = f"{len(delays)} kills, continued within {delay:.1f} s ({case}); the steps took {times} s"
    require(delay <= 10 and stage.failed == 0, numbers)
    return numbers


def by_hand(stage):
    def take_back_in(state, flags, then=None):
        # A rollout that is done cannot be aborted.
        for command in ["rollback"] if state == "completed" else ["rollback", "rollout abort"]:
            stage.start(f"--retry {flags}")
            if then:
                stage.must(f"rollout {then} {stage.service}")
            stage.reaches([state], 2 * MINUTE)
            stage.must(f"{command} {stage.service}")
            is_rolled_back(stage, 0)

    stage.serve(OLD)
    stage.serve(NEW, instances=1, name="first")
    stage.call()
    take_back_in("starting", "--steps 50%")
    # One instance is too few for the second step, and the short bake limits the wait for more.
    take_back_in("held", "--steps 1%,50% --step-time 1s --bake 2s")
    stage.serve(NEW, instances=9)
    take_back_in("progressing", "")
    take_back_in("paused", "", "pause")
    take_back_in("completed", "", "promote --all")
    require(stage.failed == 0, "calls failed")

    stage.start(f"--retry {SHORT} --pause-at 25%")
    stage.reaches(["paused"], 3 * MINUTE)
    stage.plant("--fail 20%", "first", NEW)
    planted_at = time.time()
    took = is_rolled_back(stage, 2 * MINUTE) - planted_at
    return f"taken back in 5 states; a paused rollout was rolled back {took:.0f} s after its first failures"


def bad_release(fault, rate, ends, minutes, reason, client, stage):
    """`ends` is `is_held` or `is_rolled_back`."""
    releases(stage, new=fault, client=client, rate=rate)
    stage.start(SHORT)
    ends(stage, minutes * MINUTE, reason)


def broken_way_back(stage):
    """A migration breaks the old release after the new one has shipped. Then a dependency is away."""
    releases(stage, client="envoy")
    time.sleep(BASELINE_SECONDS)
    stage.start(f"{FAST} --bake 30s")
    is_shipped(stage, 5 * MINUTE)
    stage.plant("--fail 100%", OLD, NEW)
    until("a step back to 90%", 2 * MINUTE, lambda: stage.weights()[NEW] == 9_000)
    time.sleep(48)
    stage.plant("", NEW)
    is_shipped(stage, MINUTE)
    time.sleep(MINUTE)
    require(shares(stage) == [1, 5, 25, 50, 90, 100, 90, 100], f"the shares were {shares(stage)}")


def shops(stage, new, choose_bucket):
    """Starts both releases of shop.py, and calls them through Envoy. `new` has the faults of the new one."""
    for group, faults in ((OLD, ""), (NEW, new)):
        for number, address in enumerate(free_addresses(3)):
            run = f"run --service {stage.service} --group {group} --id {group}-{number} --address {address}"
            shop = [sys.executable, Path(__file__).with_name("shop.py"), address, *faults.split()]
            flags = ["--protocol", "http1", "--endpoints", stage.registry.endpoints, "--"]
            stage.processes.start(f"{group}-{number}", [stage.registry.trimtab, *run.split(), *flags, *shop])
        stage.must(f"wait {stage.service} {group} --ready 3 --timeout 2m")
    envoy = stage.start_envoy(stage.processes.directory / "bootstrap.json", "--sticky-cookie release")
    connection = HTTPConnection(envoy.removeprefix("http://"))

    def call():
        while not stage.processes.is_over:
            try:
                connection.request("GET", "/", headers={"cookie": f"release={choose_bucket()}"})
                response = connection.getresponse()
                response.read()
            except OSError:
                connection.close()
            else:
                stage.calls, stage.failed = stage.calls + 1, stage.failed + (response.status != 200)
            time.sleep(0.015)

    threading.Thread(target=call, daemon=True).start()


def slow_body(stage):
    shops(stage, "--body-delay 0.1", lambda: random.randrange(ALL))
    stage.start("--steps 50% --step-time 2s --bake 4m")
    is_rolled_back(stage, 10 * MINUTE, "latency")


def slow_machine(client, stage):
    """One of three instances is so slow that the mean of the release is beyond its threshold."""
    stage.serve(OLD, instances=3)
    stage.serve(NEW, instances=2)
    stage.serve(NEW, "--slow 3", instances=1, name="slow")
    # Otherwise callers avoid the slow instance, and the mean stays within its threshold.
    stage.must(f"policy {stage.service} --balancing round-robin --no-wait")
    stage.call(client)
    stage.start("--steps 50% --step-time 2s --bake 2m")
    is_held(stage, 10 * MINUTE, f"trimtab instance drain {stage.service} slow-1", share=50)


def fails_one_tenant(stage):
    """The tenant has the bucket 2,000, and makes 30% of the calls."""
    shops(stage, "--fail-bucket 2000", lambda: 2_000 if random.random() < 0.3 else random.randrange(ALL))
    time.sleep(BASELINE_SECONDS)
    stage.start(f"{FAST} --bake 2m")
    is_held(stage, 12 * MINUTE, "step back 3 times", share=1)
    failed = stage.failed
    time.sleep(20)
    require(stage.failed == failed, "calls still fail")
    return f"the shares were {shares(stage)}"


def ejection_in_outage(stage):
    """With two instances of each release, Envoy ejects one while a dependency fails 30% of the calls."""
    stage.serve(OLD, instances=2)
    stage.serve(NEW, instances=2)
    # So an ejection is certain, and lasts for the whole outage.
    stage.must(f"policy {stage.service} --eject-after 2 --ejection-time 2m --no-wait")
    stage.call("envoy")

    def outage(length):
        stage.plant("--fail 30%", OLD, NEW)
        time.sleep(15)
        for _ in range(length // 5):
            alarms = until("the status", 10, lambda: stage.registry.json(f"status {stage.service}"))["alarms"]
            kinds = {alarm["kind"] for alarm in alarms}
            require("high_error_rate" in kinds and "instance_high_error_rate" not in kinds, f"the alarms are {alarms}")
            time.sleep(5)
        stage.plant("", OLD, NEW)

    outage(20)
    time.sleep(BASELINE_SECONDS + MINUTE)
    stage.start("--step-time 5s --bake 3m --ignore latency")
    stage.reaches(["progressing"], 2 * MINUTE, share=50)
    time.sleep(30)
    outage(85)
    is_shipped(stage, 15 * MINUTE)
    return f"the shares were {shares(stage)}"


def not_found(client, stage):
    releases(stage, old="--not-found 10%", new="--not-found 10%", client=client)
    stage.start(SHORT)
    is_shipped(stage, 15 * MINUTE)


CHECKS = {
    "1-healthy": healthy,
    "2-fails": partial(dead, "--fail 100%"),
    "2-hangs": partial(dead, "--hang 100%"),
    **{f"3-{client}": partial(fails_2_percent, client) for client in ("crate", "grpcio", "envoy")},
    "4-slower": slower,
    "5-queues": queues,
    "7-kills": kills,
    "8-by-hand": by_hand,
    "9-broken-way-back": broken_way_back,
    "9-slow-body": slow_body,
    **{f"9-slow-machine-{client}": partial(slow_machine, client) for client in ("crate", "envoy")},
    "9-fails-one-tenant": fails_one_tenant,
    "9-ejection-in-outage": ejection_in_outage,
    "responses-flask-cors": flask_cors,
    "responses-random-names": random_names,
}
for client in ("crate", "grpcio"):
    CHECKS[f"6-shared-outage-{client}"] = partial(shared_outage, client)
    CHECKS[f"6-dead-old-instance-{client}"] = partial(dead_old_instance, client)
    CHECKS[f"6-faulty-canary-{client}"] = partial(faulty_canary, client)
for client in ("envoy", "grpcio"):
    # gRPC clients report no latency. An estimate only holds a rollout.
    slow = (is_rolled_back, 20, "mean latency") if client == "envoy" else (is_held, 10, "estimated mean latency")
    for name, release in {
        "no-calls": ("--fail 100%", 0, is_held, 5, "no call to"),
        "few-calls": ("--fail 100%", 0.7, is_rolled_back, 10, "The threshold is"),
        "fails-5-percent": ("--fail 5%", 20, is_rolled_back, 10, "The threshold is"),
        "fails-3-percent": ("--fail 3%", 40, is_rolled_back, 10, "The threshold is"),
        "800ms-longer": ("--slow 41", 40, *slow),
    }.items():
        CHECKS[f"xds-{name}-{client}"] = partial(bad_release, *release, client)
    CHECKS[f"xds-not-found-{client}"] = partial(not_found, client)
