"""Checks for the gateway and the remainder of docs/start/kubernetes.md."""

import http.client
import sys
import time
from pathlib import Path

import cart
import fixture
from commands import execute, follow_guide, kubectl, kubectl_json, require, trimtab, until
from traffic import Traffic

RATE = 15
CALLER = [sys.executable, Path(__file__).resolve().with_name("http_caller.py")]
CALLERS = {
    "short name": [*CALLER, "cart", "close", str(RATE)],
    "pool": [*CALLER, "cart.shop.svc.cluster.local:80", "keep-alive", str(RATE)],
}
PODS = "--namespace shop --selector trimtab/gateway=trimtab"


def get(host, service="cart", **headers):
    """Returns the status, the release and the body."""
    connection = http.client.HTTPConnection(f"{service}.shop.svc.cluster.local", timeout=20)
    connection.request("GET", "/", headers={"Host": host} | headers)
    response = connection.getresponse()
    return response.status, response.getheader("demo-release"), response.read().decode()


def guide(run):
    follow_guide("Register Pods")
    cart.shop("rollout status deployment/cart")
    until(
        "the Service works",
        lambda: not execute(["curl", "cart.shop.svc.cluster.local"], may_fail=True).returncode,
    )
    # The example server drops connections on SIGTERM, which would fail a pooled caller.
    moved = Traffic({"during the move": CALLERS["short name"]}, RATE)
    moved.start({})
    requests = moved.from_now()
    follow_guide("Point the Service at the gateway")
    numbers = requests.require_no_failure()
    moved.stop()
    run.cart_traffic = Traffic(CALLERS, RATE)
    run.cart_traffic.start({})
    follow_guide("Set up Argo Rollouts")
    follow_guide("Deploy a new version", "Deploy a bad version")
    cart.await_end(run, "Degraded", "two")
    for text in ["Step 1 of 2", "Step 2 of 2", "Completed:"]:
        cart.await_event(text)
    return f"{numbers}; " + "; ".join(
        event for event in cart.events() if event.startswith(("Completed", "RolledBack"))
    )


def hosts_and_update(run):
    before = fixture.pod_names(PODS)
    public = '[{"host": "shop.example.com", "namespace": "shop", "service": "cart"}]'
    upgrade = "helm upgrade trimtab deploy/kubernetes/chart --namespace=trimtab --reuse-values --wait --set-json"
    execute([*upgrade.split(), f"gateway.hosts={public}"])
    version = cart.new_version()
    name = cart.commit(version, "--pause-at 50%")
    cart.await_share(name, 50)
    until(
        "the old gateways have terminated", lambda: not before & fixture.pod_names(PODS), interval=2
    )

    def releases(host):
        return {get(host, **{"trimtab-bucket": "0"})[1] for _ in range(30)}

    for host in ["cart", "cart.shop:8080", "cart.shop.svc"]:
        require(releases(host) == {version}, f"{host} ignores the bucket")
    require(
        releases("shop.example.com") == {version, run.stable},
        "an external client was able to choose its bucket",
    )
    for host, expected in [("shop.example.com", 200), ("cart", 404), ("cart.shop.svc", 404)]:
        code, _, body = get(host, service="trimtab-ingress")
        require(code == expected, f"at the ingress port, {host} gets {code} {body}")
    trimtab("rollback cart --no-wait")
    cart.await_end(run, "Degraded", run.stable)
    for host in ["10.96.0.99", f"{name}.cart", "cart.outlet"]:
        code, _, body = get(host)
        require(code == 404 and "Host header" in body, f"{host} gets {code} {body}")
    return "an update of the gateway; 3 internal names obey the bucket, a public one does not, and 3 others get 404; the ingress port serves only the public one"


def start_without_registry(run):
    def new_pods():
        return [
            pod
            for pod in kubectl_json(f"get pods {PODS}")["items"]
            if pod["metadata"]["name"] not in before
        ]

    before = fixture.pod_names(PODS)
    kubectl("--namespace trimtab scale statefulset/trimtab --replicas 0")
    try:
        until(
            "the replicas terminate",
            lambda: not fixture.pod_names(fixture.REPLICA_PODS),
            interval=1,
        )
        cart.shop("rollout restart deployment/trimtab-gateway")
        # Outlast Envoy's initial fetch timeout for clusters and listeners.
        time.sleep(45)
        require(
            new_pods() and not any(map(fixture.is_ready, new_pods())),
            "a gateway without routes is Ready",
        )
    finally:
        kubectl("--namespace trimtab scale statefulset/trimtab --replicas 3")
    seconds = until(
        "the new gateways are Ready", lambda: all(map(fixture.is_ready, new_pods())), interval=1
    )
    until(
        "the old gateways have terminated", lambda: not before & fixture.pod_names(PODS), interval=2
    )
    fixture.await_syncs()
    return f"the old Pods served; the new ones were Ready {seconds:.0f} s after the replicas were created"
