"""Checks the incident table in docs/start/kubernetes.md, under traffic.

argo.py covers its first row, rolling back a Paused Rollout.
"""

import time

import cart
import fixture
from commands import ROOT, require, trimtab, trimtab_json, until

# Longer than the sync controller takes to undo a change that it disagrees with.
SETTLE_SECONDS = 20


def rollout():
    return trimtab_json("status cart")["rollout"]


def state():
    return rollout()["state"]


def await_state(expected):
    until(f"the rollout is {expected}", lambda: state() == expected, 300, 1)


def revert_healthy(run):
    old = run.stable
    old_name = cart.status()["stableRS"]
    version = cart.new_version()
    cart.commit(version)
    cart.await_end(run, "Healthy", version)
    cart.await_pods(3)

    rejected = trimtab("rollback cart", may_fail=True)
    require("promote --full" in rejected.stderr, f"rollback says: {rejected.stderr}")

    require(cart.commit(old) == old_name, "the revert created a new release")
    cart.patch_status(promoteFull=True)
    cart.await_end(run, "Healthy", old)
    cart.await_pods(3)
    return "a revert and promote --full restored a release that was torn down"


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
