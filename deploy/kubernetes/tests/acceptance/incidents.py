"""Checks the incident table in docs/start/kubernetes.md, under traffic.

argo.py covers its first row, rolling back a Paused Rollout.
"""

import time

import cart
import fixture
from commands import ROOT, kubectl_json, trimtab, trimtab_json, until
from verdicts import require

# Longer than the sync controller takes to undo a change that it disagrees with.
SETTLE_SECONDS = 20
REVERT = "revert to the last good release's commit"
REVERT_PLAN = cart.PLAN.replace("50%", "50%,90%").replace("2s", "5s")


def rollout():
    return trimtab_json("status cart")["rollout"]


def state():
    return rollout()["state"]


def await_state(expected):
    until(f"the rollout is {expected}", lambda: state() == expected, 300, 1)


def ship_bad_release(run):
    """Makes a failing release Healthy. Returns the old version and group, and the bad ones."""
    old, old_name = run.stable, cart.status()["stableRS"]
    bad = cart.new_version("bad")
    bad_name = cart.commit(bad)
    cart.patch_status(promoteFull=True)
    until("the bad release is stable", lambda: cart.status()["stableRS"] == bad_name, 120)
    cart.await_share(bad_name, 100)

    # The old Pods run for another 30 s, but Argo has abandoned them.
    until("the teardown", lambda: cart.group(old_name).get("state") in (None, "retiring"), 5)
    require_rollback_refused(REVERT)
    cart.await_pods(3)
    require_rollback_refused(REVERT)

    def advice():
        alarms = trimtab_json("status cart")["alarms"]
        return [alarm["advice"] for alarm in alarms if alarm["kind"] == "high_error_rate"]

    until("the alarm", advice)
    require(REVERT in advice()[0], f"the alarm says: {advice()}")
    return old, old_name, bad, bad_name


def require_rollback_refused(text):
    before = trimtab_json("status cart")["route"]["weights"]
    rejected = trimtab("rollback cart", may_fail=True)
    is_helpful = text in rejected.stderr and "--force" not in rejected.stderr
    require(rejected.returncode and is_helpful, f"at {before}, rollback says: {rejected.stderr}")


def await_recovery(name):
    def has_recovered():
        return cart.group(name).get("intended_basis_points", 0) >= 9_000

    return until(f"{name} has most of the traffic", has_recovered, 60, 0.2)


def revert_healthy(run):
    old, old_name, bad, bad_name = ship_bad_release(run)
    require(cart.commit(old, plan=REVERT_PLAN) == old_name, "the revert created a new release")
    seconds = await_recovery(old_name)
    require_rollback_refused("already going back")
    cart.await_end(run, "Healthy", old)
    cart.await_pods(3)

    cart.commit(bad)
    cart.await_event(f"{bad_name} gets an ordinary rollout, because it was rolled back")
    cart.await_end(run, "Degraded", old)
    cart.commit(old)
    cart.await_end(run, "Healthy", old)
    cart.await_pods(3)
    return f"a revert had 90% of traffic after {seconds:.0f} s, and landing it again was analyzed"


def revert_and_promote(run):
    """Argo may ignore a promotion that arrives before it has seen the commit."""
    times = []
    for is_early in (True, False):
        old, old_name, _, _ = ship_bad_release(run)
        if is_early:
            cart.patch_status(promoteFull=True)
        cart.commit(old, plan=REVERT_PLAN)
        if not is_early:
            cart.patch_status(promoteFull=True)
        times.append(f"{await_recovery(old_name):.0f} s")
        cart.await_end(run, "Healthy", old)
        require_rollback_refused(REVERT)
        cart.await_pods(3)
    return f"traffic returned after {' and '.join(times)}"


def revert_over_quota(run):
    old, old_name, _, _ = ship_bad_release(run)
    pods = len(kubectl_json("--namespace shop get pods")["items"])
    cart.shop(f"create quota pods --hard pods={pods + 2}")
    run.cleanup.callback(cart.shop, "delete quota pods --ignore-not-found")

    cart.commit(old, plan=REVERT_PLAN)
    seconds = await_recovery(old_name)
    cart.await_share(old_name, 100)
    require(cart.group(old_name)["ready"] == 2, "the quota had no effect")

    cart.shop("delete quota pods")
    # After so many rejected Pods, the ReplicaSet controller may back off for over ten minutes.
    # Any change to the ReplicaSet makes it retry immediately.
    cart.shop(f"annotate replicaset cart-{old_name} quota=deleted --overwrite")
    cart.await_end(run, "Healthy", old)
    cart.await_pods(3)
    return f"two of three Pods had 90% of traffic after {seconds:.0f} s, and then all of it"


def hotfix(run):
    unfinished = cart.new_version()
    cart.await_share(cart.commit(unfinished, "--pause-at 50%"), 50)
    version = cart.new_version()
    cart.commit(version)
    cart.patch_status(promoteFull=True)
    cart.await_end(run, "Healthy", version)
    cart.await_pods(3)
    return "promote --full shipped a commit while another release was at 50%"


def pause_and_resume(run):
    version = cart.new_version()
    name = cart.commit(version, "--teardown-after 1s", plan=cart.PLAN.replace("10s", "40s"))
    cart.await_share(name, 50)
    trimtab("rollout pause cart")
    time.sleep(SETTLE_SECONDS)
    require(state() == "paused", f"after a pause, the rollout is {state()}")
    trimtab("rollout resume cart")

    cart.shop("""patch rollout cart --type merge --patch '{"spec": {"paused": true}}'""")
    cart.await_event("until you set spec.paused to false")
    cart.shop("""patch rollout cart --type merge --patch '{"spec": {"paused": false}}'""")
    trimtab("rollout resume cart")
    cart.await_end(run, "Healthy", version)
    cart.await_event(f"Completed: {name}")
    return "after Trimtab's pause and then Argo's, the release shipped with a verdict"


def change_held_plan(run):
    name = cart.commit(cart.new_version("bad"), "--report-only")
    cart.await_share(name, 50)
    await_state("held")
    cart.annotate(cart.PLAN)
    cart.patch_status(abort=True)
    cart.await_end(run, "Degraded", run.stable)
    first = rollout()["id"]

    cart.patch_status(abort=False)
    until("a new rollout", lambda: rollout()["id"] != first, 240, 1)
    await_state("rolled_back")
    cart.await_end(run, "Degraded", run.stable)
    return "a bad release was held with --report-only, and rolled back on a retry without it"


def other_group(run):
    cart.await_share(cart.commit(cart.new_version(), "--pause-at 50%"), 50)
    manifest = (ROOT / "deploy/kubernetes/example/cart.yaml").read_text().split("---\n")[1]
    for old, new in [
        ("name: cart, namespace", "name: rescue, namespace"),
        ("app: cart", "app: rescue"),
        ("trimtab/service: cart", "trimtab/service: cart, trimtab/group: rescue"),
        ("value: one", "value: rescue"),
    ]:
        manifest = manifest.replace(old, new)
    fixture.apply(run, manifest)
    trimtab("wait cart rescue --ready 3 --timeout 2m")

    cart.shop("annotate rollout cart trimtab/rollout-")
    trimtab("switch cart rescue --no-wait")
    time.sleep(SETTLE_SECONDS)
    cart.require_only(run, "rescue")

    cart.annotate(cart.PLAN)
    cart.await_end(run, "Degraded", run.stable)
    return "a Deployment took all traffic mid-rollout, until the annotation was restored"
