"""The checks with clients of Eureka that keep no cookies."""

import json
import time

from spring_stage import http, shop
from stage import NEW, OLD, ROOT, Failed, free_addresses, require, until

SOURCES, INSTALLED = ROOT / "tests/system/interop/eureka", ROOT / "target/clients/eureka"
PORTS = {OLD: "41", NEW: "42"}


def alarms(stage):
    return json.dumps(stage.registry.json("status catalog")["alarms"])


def register(stage, group):
    instance = {"instanceId": group, "app": "CATALOG", "hostName": "127.0.0.1", "port": {"$": PORTS[group]}}
    instance |= {"leaseInfo": {"durationInSecs": 600}, "metadata": {"trimtab.group": group}}
    http(f"http://{stage.registry.eureka[0]}/eureka/apps/CATALOG", {"instance": instance})


def printed_ports(stage, name, command, **variables):
    """Starts a caller. Returns a function that reads the ports of its last line."""
    stage.processes.start(name, command, **variables)

    def last():
        lines = (stage.processes.directory / f"{name}.log").read_text().splitlines()
        return set(next((line.split()[1:] for line in reversed(lines) if line.startswith("ports")), []))

    return last


def scraped_ports(stage, eureka):
    [address], directory = free_addresses(1), stage.processes.directory
    job = {"job_name": "all", "eureka_sd_configs": [{"server": f"http://{eureka}/eureka", "refresh_interval": "2s"}]}
    job["relabel_configs"] = [{"source_labels": ["__meta_eureka_app_name"], "regex": "CATALOG|TRIMTAB", "action": "keep"}]
    (directory / "prometheus.yaml").write_text(json.dumps({"scrape_configs": [job]}))
    flags = [f"--config.file={directory}/prometheus.yaml", f"--storage.tsdb.path={directory}/tsdb"]
    stage.processes.start("prometheus", ["prometheus", *flags, f"--web.listen-address={address}"])

    def last():
        try:
            targets = json.loads(http(f"http://{address}/api/v1/targets"))["data"]["activeTargets"]
        except Failed:
            return set()
        return {target["labels"]["instance"].replace("v", "") for target in targets}

    return last


def other_clients(start):
    """eureka-js-client, py-eureka-client, fargo and Prometheus follow a switch and a rollback."""
    stage = start()
    for group in PORTS:
        register(stage, group)
    stage.must(f"switch catalog {OLD} --no-wait")
    eureka, node = stage.registry.eureka[0], {"NODE_PATH": str(INSTALLED / "node_modules")}
    callers = {
        "js": printed_ports(stage, "js", ["node", SOURCES / "caller.js", eureka, "full"], **node),
        "python": printed_ports(stage, "python", [INSTALLED / "python/bin/python3", SOURCES / "caller.py", eureka]),
        "go": printed_ports(stage, "go", [INSTALLED / "caller", eureka]),
        "prometheus": scraped_ports(stage, eureka),
    }

    def all_use(group, seconds=90):
        for name, ports in callers.items():
            until(f"{name} has only {group}", seconds, lambda: ports() == {PORTS[group]})

    all_use(OLD)
    for service in ("js", "python", "go"):
        stage.must(f"wait {service} main")
    stage.must(f"switch catalog {NEW} --no-wait")
    all_use(NEW)
    began = time.monotonic()
    stage.must(f"rollback catalog {NEW} --wait")
    seconds = time.monotonic() - began
    all_use(OLD, seconds=0)
    require(alarms(stage) == "[]", f"false alarms: {alarms(stage)}")

    # It uses another replica, because one host with two such programs counts as one caller.
    stage.processes.start("delta", ["node", SOURCES / "caller.js", stage.registry.eureka[1], "delta"], **node)
    until("an alarm about shouldUseDelta", 120, lambda: "shouldUseDelta" in alarms(stage))
    return f"rollback in {seconds:.0f} s; an alarm names the client with shouldUseDelta"


def webclient(start):
    """Spring with WebClient is one caller, confirms a rollback, and keeps its list after a loss of data."""
    stage = start()
    silent = {"eureka.client.fetch-registry": "false"}
    shop(stage, "old", OLD, more=silent)
    shop(stage, "new", NEW, more=silent)
    stage.must(f"wait catalog {NEW} --timeout 5m")
    stage.must(f"switch catalog {NEW} --no-wait")
    caller = shop(stage, "caller", client="spring-webclient", more={"eureka.client.webclient.enabled": "true"})
    caller.started().reaches("catalog", "new")
    began = time.monotonic()
    stage.must(f"rollback catalog {NEW} --wait")
    seconds = time.monotonic() - began
    names = [each["name"] for each in stage.registry.json("status catalog")["third_party_callers"]]
    require(names == ["127.0.0.1, ReactorNetty"], f"the callers are {names}")
    stage.must(f"teardown catalog {NEW} --no-wait")

    caller.keep_calling("catalog", 10)
    stage.registry.kill(1, 2, 3)
    stage.registry.tell("destroy", 1, 2, 3)
    stage.registry.start(1, 2, 3)
    time.sleep(75)  # Longer than the minute in which the instances register again.
    require(set(caller.seen) == {"old"}, f"the calls were {caller.seen}")
    return f"rollback in {seconds:.0f} s; {caller.seen['old']} calls during a loss of data, none failed"
