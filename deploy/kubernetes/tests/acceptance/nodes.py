"""Checks that need a second node."""

import time

import fixture
import gateway
from commands import ROOT, execute, kubectl, kubectl_json, require, until
from traffic import Traffic

RESTARTS = 3
DEPLOYMENTS = {
    "--namespace shop deployment/trimtab-gateway-cart": gateway.PODS,
    fixture.SYNC: fixture.SYNC_PODS,
}


def running(selection):
    pods = kubectl_json(f"get pods {selection}")["items"]
    return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]


def node_loss(run):
    """Only gateway and sync Pods move to the second node, so the cost is theirs alone."""
    node = [ROOT / "deploy/kubernetes/tests/node/run", run.directory / "node-state"]
    execute([*node, "start", "second-node"])
    until("the node accepts Pods", lambda: not kubectl_json("get node second-node")["spec"])

    requests = run.cart_traffic.from_now()
    for _ in range(RESTARTS):
        for deployment, selection in DEPLOYMENTS.items():
            kubectl(f"rollout restart {deployment}")
            kubectl(f"rollout status {deployment} --timeout 3m")
            nodes = sorted(pod["spec"]["nodeName"] for pod in running(selection))
            require(nodes == ["node", "second-node"], f"{deployment} runs on {nodes}")
    until("the old gateways exit", lambda: len(fixture.pod_names(gateway.PODS)) == 2, interval=2)
    requests.require_no_failure()

    # Some of these requests are expected to fail, so keep them out of the run's count.
    run.cart_traffic.stop()
    run.cart_traffic, traffic = None, Traffic(gateway.CALLERS, gateway.RATE)
    traffic.start({})
    run.cleanup.callback(traffic.stop)

    requests, lost_at = traffic.from_now(), time.time()
    execute([*node, "stop", "second-node"])
    seconds = until(
        "Kubernetes marks the lost gateway unready",
        lambda: sum(map(fixture.is_ready, running(gateway.PODS))) == 1,
        interval=1,
    )
    # Let kube-proxy remove the endpoint, and requests that are already stuck time out.
    traffic.from_now().await_requests(5 * gateway.RATE)
    traffic.from_now().require_only(run.stable, 100)

    numbers = []
    for name, sent in requests.requests().items():
        during = [each for each in sent if each["started_at"] < lost_at + seconds]
        failed = [each for each in during if each["error"]]
        require(len(failed) < 0.75 * len(during), f"{name} failed {len(failed)} of {len(during)}")
        numbers.append(f"{name} {len(failed)} of {len(during)}")
    return (
        f"the Pods stayed on separate nodes through {RESTARTS} restarts; Kubernetes noticed the "
        f"lost node after {seconds:.0f} s; requests that failed until then: {', '.join(numbers)}"
    )
