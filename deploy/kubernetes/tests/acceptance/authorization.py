"""Authorization checks for Pod labels and sources."""

import json

import fixture
from commands import ROOT, follow_guide, kubectl, kubectl_json, start, trimtab, trimtab_json, until
from verdicts import require

PERMISSION_DENIED = '"reason":"permission_denied"'


def foreign_pods(run):
    def has_warning(namespace, name, reason):
        events = kubectl_json(
            f"--namespace {namespace} get events --field-selector type=Warning,reason={reason}"
        )["items"]
        return any(
            event["involvedObject"]["name"].startswith(f"catalog-{name}") for event in events
        )

    follow_guide("Add a namespace")
    fixture.await_syncs()
    before, requests = fixture.instances("catalog"), run.traffic.from_now()
    # Both claim to be in the active group, but report their own name as the release.
    claims = [
        ("outlet", "foreign", "catalog", "RegistrationRejected"),
        ("shop", "invalid", "Catalog", "InvalidLabel"),
    ]
    for namespace, name, service, _ in claims:
        manifest = fixture.example(name).replace(
            f"catalog, trimtab/group: {name}", f"{service}, trimtab/group: v1"
        )
        fixture.apply(
            run,
            manifest.replace("namespace: shop", f"namespace: {namespace}").replace(
                "replicas: 3", "replicas: 1"
            ),
        )
    for namespace, name, service, reason in claims:
        until(
            f"an Event about the {name} Pod",
            lambda: has_warning(namespace, name, reason),
            interval=1,
        )
        kubectl(
            f"--namespace {namespace} wait pods --selector trimtab/service={service} "
            "--for condition=ContainersReady --timeout 2m"
        )
    run.traffic.from_now().require_only("v1")
    requests.require_only("v1")
    require(fixture.instances("catalog") == before, "the instances changed")
    fixture.deploy(run, "v4")
    return (
        "the Pod of another namespace and the Pod with an invalid label got 0 requests and an Event; "
        "3 new Pods were registered"
    )


class Stream:
    """A source stream driven by grpcurl, for sending requests that a real controller wouldn't."""

    def __init__(self, run, certificate, source):
        leader = next(
            each for each in trimtab_json("cluster status")["replicas"] if each["role"] == "leader"
        )
        files = f"-cacert {certificate}/ca.crt -cert {certificate}/tls.crt -key {certificate}/tls.key".split()
        protos = ["-import-path", ROOT / "proto", "-proto", "trimtab/v1/source_service.proto"]
        flags = [*files, *protos, "-max-time", "300", "-d", "@"]
        self.process = start(
            "grpcurl",
            [
                ROOT / "target/kubernetes/bin/grpcurl",
                *flags,
                leader["address"],
                "trimtab.v1.Sources/Sync",
            ],
        )
        run.cleanup.callback(self.process.kill)
        self.send({"open": {"source": source, "process": "acceptance"}})

    def send(self, request):
        print(json.dumps(request), file=self.process.stdin, flush=True)

    def exchange(self, request):
        """Returns the response, or None if the stream has ended."""
        self.send(request)
        text = ""
        for line in self.process.stdout:
            text += line
            if line == "}\n":
                response, text = json.loads(text), ""
                if "known" not in response:
                    return response
        return None

    def activate(self):
        heartbeat = {"heartbeat": {"namespaces": {"team": ""}}}
        until(
            "the stream is active",
            lambda: (self.exchange(heartbeat) or {}).get("state", {}).get("active"),
        )

    def set_instances(self, addresses):
        """Returns the rejected instance IDs."""
        fields = {"group": "main", "status": "INSTANCE_STATUS_READY"}
        instances = [
            {"namespace": "team", "instance": {"id": id, "address": address} | fields}
            for id, address in addresses.items()
        ]
        response = self.exchange({"instances": {"service": "mixed", "instances": instances}})
        require(response and "result" in response, f"the response to a set is {response}")
        return {rejected["instanceId"] for rejected in response["result"].get("rejected", [])}


def other_source(run):
    for role in ["source/a", "source/b", "service/mixed"]:
        trimtab(f"cert issue {role} --out certs/{role}")
    program = "--service mixed --group main --id by-run --port 8099 --tls certs/service/mixed -- python3 -m http.server 8099"
    process = start("run", ["trimtab", "run", *program.split()])
    run.cleanup.callback(process.wait)
    run.cleanup.callback(process.terminate)
    trimtab("wait mixed main --timeout 1m")
    for source in "ab":
        trimtab(f"source allow mixed {source}/team")
        run.cleanup.callback(trimtab, f"source remove {source} --force", may_fail=True)
    b = Stream(run, "certs/source/b", "b")
    b.activate()
    # The registry rejects loopback addresses, so use spare ports at the program's address.
    at_run = fixture.instance_of("by-run", "mixed")["address"]
    host = at_run.rpartition(":")[0]
    at_b = f"{host}:8100"
    require(not b.set_instances({"of-b": at_b}), "source b cannot set its instance")
    before = fixture.instances("mixed")
    require(len(before) == 2, f"the instances are {before}")

    commands = [
        "switch catalog v1",
        "drain mixed of-b",
        "drain mixed by-run",
        "source remove b",
    ]
    for command in commands:
        done = trimtab(f"{command} --tls certs/source/a --output json", may_fail=True)
        denied = done.returncode == 1 and PERMISSION_DENIED in done.stderr
        require(denied, f"{command} exited with {done.returncode}: {done.stderr}")
    a = Stream(run, "certs/source/a", "a")
    a.activate()
    rejected = a.set_instances(
        {"of-b": f"{host}:8101", "by-run": f"{host}:8102", "of-a": f"{host}:8103"}
    )
    require(rejected == {"of-b", "by-run"}, f"the rejected instances are {rejected}")
    a.set_instances({"at-b": at_b, "at-run": at_run})
    a.set_instances({})
    require(a.exchange({"services": {}}), "the empty list of services got no response")

    impostor = Stream(run, "certs/source/a", "b")
    impostor.process.communicate()
    # grpcurl adds 64 to the status code.
    require(
        impostor.process.returncode == 64 + 7,
        f"exit code {impostor.process.returncode} of grpcurl as another source",
    )
    require(
        fixture.instances("mixed") == before,
        f"the instances changed to {fixture.instances('mixed')}",
    )
    return (
        f"source/a was denied {len(commands)} commands and the stream of b; "
        "its sets with foreign ids and addresses changed 0 of 2 instances"
    )
