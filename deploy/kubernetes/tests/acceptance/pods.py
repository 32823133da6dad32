"""The checks of Pods as instances, and of releases."""

import stage
from commands import kubectl, require, start, trimtab, until

# With so many calls, a share that is 3 points off is more than 5 standard deviations off.
CANARY_REQUESTS = 5000


def labelled_pod(run):
    condition = '{.status.conditions[?(@.type=="ContainersReady")].status}{"\\n"}'
    selection = ["--namespace", "shop", "--selector", "trimtab/service=labelled"]
    watch = start(
        "watch",
        ["kubectl", "get", "pods", *selection, "--watch", "--request-timeout=2m", f"--output=jsonpath={condition}"],
    )
    run.cleanup.callback(watch.kill)
    stage.apply(run, stage.web_pod("labelled", "labelled"))
    require("True\n" in watch.stdout, "the container did not become ready")
    seconds = until(
        "the instance is ready", lambda: stage.instances("labelled", status="ready", group="main"), interval=0.05
    )
    return f"busybox httpd was READY at most {seconds:.2f} s after its container"


def rolling_updates(run):
    seen = {instance["id"] for instance in stage.instances("catalog")}
    for _ in range(3):
        kubectl("--namespace shop rollout restart deployment/catalog-v1")
        stage.await_update()
        seen |= {instance["id"] for instance in stage.instances("catalog")}
    require(len(seen) == 12, f"{len(seen)} instances instead of 12")
    return "3 updates of 3 Pods"


def canary(run):
    dark = run.traffic.from_now()
    stage.deploy(run, "v2")
    run.traffic.from_now().require_only("v1")
    dark.require_only("v1")
    require(stage.group_state("v2") == "dark", f"v2 is {stage.group_state('v2')}")

    run.cleanup.callback(trimtab, "switch catalog v1 --wait")
    trimtab("canary catalog v2 --share 20% --wait")
    shares = run.traffic.after_ack().shares("v2", CANARY_REQUESTS)
    numbers = ", ".join(f"{share:.1f}% by {name}" for name, share in shares.items())
    require(all(17 <= share <= 23 for share in shares.values()), f"the canary got {numbers}")
    trimtab("switch catalog v2 --wait")
    run.traffic.after_ack().require_only("v2")
    trimtab("rollback catalog --wait")
    run.traffic.after_ack().require_only("v1")
    return f"v2 was dark; as canary it got {numbers} of {CANARY_REQUESTS:,} calls each; 100% after switch, 0% after rollback"


def teardown(run):
    def require_retiring():
        statuses = [instance["status"] for instance in stage.instances("catalog", group="v3")]
        state = stage.group_state("v3")
        require(
            state == "retiring" and statuses == ["draining"] * 3, f"v3 is {state}, and its instances are {statuses}"
        )

    stage.deploy(run, "v3")
    trimtab("switch catalog v3 --wait")
    run.traffic.after_ack().require_only("v3", 50)
    trimtab("switch catalog v1 --wait")
    done = trimtab("teardown catalog v3 --idle-for 5s --wait --timeout 2m")
    require("catalog-v3" in done.stdout + done.stderr, "teardown does not name the Deployment")
    calls = run.traffic.from_now()
    require_retiring()
    with stage.syncs_stopped():
        pass
    run.traffic.from_now().require_only("v1")
    require_retiring()
    calls.require_only("v1")
    kubectl("--namespace shop delete deployment catalog-v3")
    seconds = until("the group is gone", lambda: stage.group_state("v3") is None)
    return f"retiring with 0 calls, also after a restart of the syncs; gone {seconds:.0f} s after its Deployment"
