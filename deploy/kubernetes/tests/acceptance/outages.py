"""Checks for sync controller and Kubernetes control plane outages."""

import signal
import time
from contextlib import contextmanager

import fixture
from commands import ROOT, execute, kubectl, kubectl_json, until
from verdicts import require

CONTROL_PLANE_SECONDS = 90
# Long enough for a sync controller to send any pending updates.
SETTLE_SECONDS = 10


def no_sync(run):
    fixture.add_web_pod(run, "stays")
    fixture.add_web_pod(run, "goes")
    instances = fixture.instances("catalog")
    with fixture.syncs_stopped():
        started_at = time.monotonic()
        alarm = until(
            "the source_stale alarm", lambda: fixture.has_alarm("source_stale"), interval=1
        )
        run.checks_without_sync()
        time.sleep(max(0, started_at + run.outage - time.monotonic()))
        until("the source_stale alarm at the end", lambda: fixture.has_alarm("source_stale"))
        require(
            fixture.instances("catalog") == instances,
            "the instances changed without a sync controller",
        )
        before, outage = fixture.revisions(), time.monotonic() - started_at
    time.sleep(SETTLE_SECONDS)
    require(
        fixture.revisions() == before,
        f"the restart changed the revisions from {before} to {fixture.revisions()}",
    )

    with fixture.syncs_stopped():
        kubectl("--namespace shop delete pod goes")
        require(
            fixture.instance_of("goes", "web"), "the instance disappeared without a sync controller"
        )
    until("the deleted Pod disappears", lambda: not fixture.instance_of("goes", "web"))
    require(fixture.instance_of("stays", "web", status="ready"), "the other Pod disappeared too")
    return (
        f"no sync for {outage:.0f} s, alarm after {alarm:.0f} s; the restart created 0 revisions; "
        "a Pod deleted meanwhile disappeared"
    )


def update_without_sync(run):
    selection = "--namespace shop --selector trimtab/group=v1"
    old = fixture.pod_names(selection)
    with fixture.syncs_stopped():
        kubectl("--namespace shop rollout restart deployment/catalog-v1")
        until("a new Pod", lambda: fixture.pod_names(selection) - old)
        kubectl(f"wait pods {selection} --for condition=ContainersReady --timeout 2m")
        time.sleep(20)
        pods = kubectl_json(f"get pods {selection}")["items"]
        ready = {
            pod["metadata"]["name"]
            for pod in pods
            if fixture.is_ready(pod) and "deletionTimestamp" not in pod["metadata"]
        }
        require(ready == old, f"the update did not wait: {ready} are Ready")
        started_at = time.monotonic()
    fixture.await_update()
    # A terminated Pod may be deregistered before the kubelet deletes it.
    until("the old Pods are deleted", lambda: not old & fixture.pod_names(selection), 30)
    return (
        "the update waited 20 s with all old Pods, "
        f"and was complete {time.monotonic() - started_at:.0f} s after the start of the sync controllers"
    )


@contextmanager
def frozen_kubelet():
    execute(["pkill", "-STOP", "--exact", "kubelet"])
    try:
        yield
    finally:
        execute(["pkill", "-CONT", "--exact", "kubelet"])


def two_syncs(run):
    """Only reports failover times. server/src/instances/sources.rs tests them in simulated time."""

    def set_capacity(capacity):
        kubectl(f"--namespace shop annotate --overwrite pod marker trimtab/capacity={capacity}")

    def await_takeover(started_at, capacity, other):
        set_capacity(capacity)
        until(
            "the standby controller takes over",
            lambda: fixture.instance_of("marker", "web", capacity=capacity),
            interval=0.1,
        )
        seconds = time.monotonic() - started_at
        require(fixture.source()["active"] == other, f"{other} is not active")
        return seconds

    fixture.add_web_pod(run, "marker")
    before = fixture.revisions()
    time.sleep(2 * SETTLE_SECONDS)
    require(fixture.revisions() == before, "idle sync controllers created a revision")

    # Otherwise, the container could restart and take over before the standby's next heartbeat.
    with frozen_kubelet():
        status, started_at = fixture.source(), time.monotonic()
        fixture.send_signal(status["active"], signal.SIGKILL)
        killed = await_takeover(started_at, 101, status["standby"][0])
    fixture.await_syncs()

    status, started_at = fixture.source(), time.monotonic()
    with fixture.frozen(status["active"]):
        # The frozen controller sees this stale value first when it resumes.
        set_capacity(102)
        frozen = await_takeover(started_at, 103, status["standby"][0])
        before = fixture.revisions()
    time.sleep(SETTLE_SECONDS)
    require(fixture.revisions() == before, "the frozen controller created a revision")
    fixture.await_syncs()
    return (
        f"0 revisions while idle; the other acted {killed:.1f} s after a kill, {frozen:.1f} s after a freeze; "
        "0 late revisions"
    )


@contextmanager
def stopped(run, component):
    node = [ROOT / "deploy/kubernetes/tests/node/run", run.directory / "node-state"]
    execute([*node, "stop", component])
    end = time.monotonic() + CONTROL_PLANE_SECONDS
    try:
        yield
        time.sleep(max(0, end - time.monotonic()))
    finally:
        execute([*node, "start", component])


def control_plane(run):
    def ids():
        return {instance["id"] for instance in fixture.instances("catalog")}

    def await_recovery():
        until(
            "the API server responds",
            lambda: kubectl("get --raw /readyz", may_fail=True).returncode == 0,
            interval=1,
        )
        kubectl("wait node/node --for condition=Ready --timeout 3m")
        until(
            "all instances are ready",
            lambda: len(fixture.instances("catalog", status="ready")) == 3,
            180,
            1,
        )
        fixture.await_syncs()
        require(ids() == before, "the instances changed")

    before = ids()
    with stopped(run, "kube-apiserver"):
        alarm = until(
            "an alarm without the apiserver",
            lambda: fixture.has_alarm("source_stale"),
            CONTROL_PLANE_SECONDS,
            1,
        )
    await_recovery()
    with stopped(run, "kubelet"):
        suspect = until(
            "suspect instances",
            lambda: len(fixture.instances("catalog", status="suspect")) == 3,
            180,
            1,
        )
    await_recovery()

    binding = "--namespace shop rolebinding/trimtab:trimtab-sync"
    subjects = kubectl(f"get {binding} --output jsonpath={{.subjects}}").stdout
    kubectl(f"""patch {binding} --type merge --patch '{{"subjects": []}}'""")
    try:
        # The API server only checks permissions when a watch starts.
        revoked = until(
            "an alarm without permissions", lambda: fixture.has_alarm("source_stale"), 400, 1
        )
        require(ids() == before, "the instances changed without permissions")
    finally:
        kubectl(f"""patch {binding} --type merge --patch '{{"subjects": {subjects}}}'""")
    await_recovery()
    return (
        f"{CONTROL_PLANE_SECONDS} s without the apiserver: alarm after {alarm:.0f} s; "
        f"without the kubelet: suspect after {suspect:.0f} s; "
        f"without RBAC: alarm after {revoked:.0f} s; 0 instances removed"
    )
