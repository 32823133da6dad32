"""The checks in which the sync or a part of Kubernetes is away."""

import signal
import time
from contextlib import contextmanager

import stage
from commands import ROOT, execute, kubectl, kubectl_json, require, until

CONTROL_PLANE_SECONDS = 90
# In this time a sync has sent all that it has to send.
QUIET_SECONDS = 10


def no_sync(run):
    stage.add_web_pod(run, "stays")
    stage.add_web_pod(run, "goes")
    instances = stage.instances("catalog")
    with stage.syncs_stopped():
        began = time.monotonic()
        alarm = until("the alarm source_stale", lambda: stage.has_alarm("source_stale"), interval=1)
        run.checks_without_sync()
        time.sleep(max(0, began + run.outage - time.monotonic()))
        until("the alarm source_stale at the end", lambda: stage.has_alarm("source_stale"))
        require(stage.instances("catalog") == instances, "the instances changed without a sync")
        before, outage = stage.revisions(), time.monotonic() - began
    time.sleep(QUIET_SECONDS)
    require(stage.revisions() == before, f"the restart changed the revisions from {before} to {stage.revisions()}")

    with stage.syncs_stopped():
        kubectl("--namespace shop delete pod goes")
        require(stage.instance_of("goes", "web"), "the instance disappeared without a sync")
    until("the deleted Pod disappears", lambda: not stage.instance_of("goes", "web"))
    require(stage.instance_of("stays", "web", status="ready"), "the other Pod disappeared too")
    return (
        f"no sync for {outage:.0f} s, alarm after {alarm:.0f} s; the restart made 0 revisions; "
        "a Pod deleted meanwhile disappeared"
    )


def update_without_sync(run):
    selection = "--namespace shop --selector trimtab/group=v1"
    old = stage.pod_names(selection)
    with stage.syncs_stopped():
        kubectl("--namespace shop rollout restart deployment/catalog-v1")
        until("a new Pod", lambda: stage.pod_names(selection) - old)
        kubectl(f"wait pods {selection} --for condition=ContainersReady --timeout 2m")
        time.sleep(20)
        pods = kubectl_json(f"get pods {selection}")["items"]
        ready = {
            pod["metadata"]["name"]
            for pod in pods
            if stage.is_ready(pod) and "deletionTimestamp" not in pod["metadata"]
        }
        require(ready == old, f"the update did not wait: {ready} are Ready")
        began = time.monotonic()
    stage.await_update()
    # The instance of a Pod that has ended can be gone before the kubelet deletes the Pod.
    until("the old Pods are deleted", lambda: not old & stage.pod_names(selection), 30)
    return (
        "the update waited 20 s with all old Pods, "
        f"and was complete {time.monotonic() - began:.0f} s after the start of the syncs"
    )


def two_syncs(run):
    """The times of a takeover are only reported. Tests in server/src/instances/sources.rs assert them in simulated time."""

    def set_capacity(capacity):
        kubectl(f"--namespace shop annotate --overwrite pod marker trimtab/capacity={capacity}")

    def await_takeover(began, capacity, other):
        set_capacity(capacity)
        until("the other sync acts", lambda: stage.instance_of("marker", "web", capacity=capacity), interval=0.1)
        seconds = time.monotonic() - began
        require(stage.source()["active"] == other, f"{other} is not active")
        return seconds

    stage.add_web_pod(run, "marker")
    before = stage.revisions()
    time.sleep(2 * QUIET_SECONDS)
    require(stage.revisions() == before, "idle syncs made a revision")

    status, began = stage.source(), time.monotonic()
    stage.send_signal(status["active"], signal.SIGKILL)
    killed = await_takeover(began, 101, status["standby"][0])
    stage.await_syncs()

    status, began = stage.source(), time.monotonic()
    with stage.frozen(status["active"]):
        # The frozen sync finds this value first when it continues.
        set_capacity(102)
        frozen = await_takeover(began, 103, status["standby"][0])
        before = stage.revisions()
    time.sleep(QUIET_SECONDS)
    require(stage.revisions() == before, "the sync that was frozen made a revision")
    stage.await_syncs()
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
        return {instance["id"] for instance in stage.instances("catalog")}

    def await_recovery():
        until("the apiserver answers", lambda: kubectl("get --raw /readyz", may_fail=True).returncode == 0, interval=1)
        kubectl("wait node/node --for condition=Ready --timeout 3m")
        until("all instances are ready", lambda: len(stage.instances("catalog", status="ready")) == 3, 180, 1)
        stage.await_syncs()
        require(ids() == before, "the instances changed")

    before = ids()
    with stopped(run, "kube-apiserver"):
        alarm = until(
            "an alarm without the apiserver", lambda: stage.has_alarm("source_stale"), CONTROL_PLANE_SECONDS, 1
        )
    await_recovery()
    with stopped(run, "kubelet"):
        suspect = until("suspect instances", lambda: len(stage.instances("catalog", status="suspect")) == 3, 180, 1)
    await_recovery()

    binding = "--namespace shop rolebinding/trimtab:trimtab-sync"
    subjects = kubectl(f"get {binding} --output jsonpath={{.subjects}}").stdout
    kubectl(f"""patch {binding} --type merge --patch '{{"subjects": []}}'""")
    try:
        # The apiserver checks the rights only when a watch begins.
        revoked = until("an alarm without rights", lambda: stage.has_alarm("source_stale"), 400, 1)
        require(ids() == before, "the instances changed without rights")
    finally:
        kubectl(f"""patch {binding} --type merge --patch '{{"subjects": {subjects}}}'""")
    await_recovery()
    return (
        f"{CONTROL_PLANE_SECONDS} s without the apiserver: alarm after {alarm:.0f} s; "
        f"without the kubelet: suspect after {suspect:.0f} s; "
        f"without RBAC: alarm after {revoked:.0f} s; 0 instances removed"
    )
