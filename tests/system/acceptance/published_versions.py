"""Runs `trimtab compare` on published versions of real servers and libraries.

The check has no network access, so run this file first to install the versions.
"""

import json
import subprocess
from pathlib import Path
from typing import NamedTuple

from fixture import ROOT, free_addresses
from verdicts import require

SOURCES = Path(__file__).parent / "published"
INSTALLS = ROOT / "target/published"

DIFFERS = 8


class Server(NamedTuple):
    installer: str
    command: str
    requests: str = "shop.http"


# Installed by `.ci/install --recipes`, because many of these versions predate the current Python.
OLD_PYTHON = ROOT / "target/tools/old-python/bin/python3"
# Ignores the system's packages, and leaves no bytecode in the source tree.
PYTHON = f"{OLD_PYTHON} -S -B"
DJANGO = Server("pip", f"{PYTHON} django_shop.py")
FLASK = Server("pip", f"{PYTHON} flask_shop.py")
FASTAPI = Server("pip", f"{PYTHON} fastapi_shop.py")
AIOHTTP = Server("pip", f"{PYTHON} aiohttp_shop.py")
DATASETTE = Server("pip", f"{PYTHON} -m datasette --port $PORT", "datasette.http")
EXPRESS = Server("npm", "node shop.js express")
FASTIFY = Server("npm", "node shop.js fastify")
KOA = Server("npm", "node shop.js koa")
JSON_SERVER = Server("npm", "$NODE_PATH/.bin/json-server -H 127.0.0.1 -p $PORT items.json")


class Upgrade(NamedTuple):
    server: Server
    package: str
    old: str
    new: str
    # A difference that must be reported, as `--allow` would name it. None if the upgrade must pass.
    finding: str | None = None
    # Other packages that both releases use.
    others: str = ""


HUMANIZE = "humanize@4.11.0"
UVICORN = "uvicorn@0.32.1"

# Each of these was fixed in a later version.
REGRESSIONS = [
    Upgrade(DJANGO, "django", "5.0.1", "5.0.2", "GET /items/7:price"),
    Upgrade(DJANGO, "django", "4.1.7", "4.2", "GET /items/7:ships_in"),
    Upgrade(DJANGO, "django", "5.1.6", "5.1.7", "GET /items/7:description"),
    Upgrade(DJANGO, "django", "5.2.1", "5.2.2", "GET /export:header content-type"),
    Upgrade(FLASK, "werkzeug", "2.1.2", "2.2.0", "GET /items:status", f"flask@2.1.3 {HUMANIZE}"),
    Upgrade(
        FLASK,
        "werkzeug",
        "2.2.3",
        "2.3.0",
        "GET /account/login:cookie session",
        f"flask@2.2.5 {HUMANIZE}",
    ),
    Upgrade(FLASK, "humanize", "4.11.0", "4.12.0", "GET /items/7:average_download", "flask@3.1.0"),
    Upgrade(
        FASTAPI,
        "pydantic",
        "2.9.2",
        "2.10.0",
        "GET /items/7:has_short_link",
        f"fastapi@0.115.6 {UVICORN}",
    ),
    Upgrade(AIOHTTP, "aiohttp", "3.9.5", "3.10.0", "GET /items/sku-7:status"),
    Upgrade(EXPRESS, "express", "4.18.3", "4.19.0", "GET /featured:status", "qs@6.13.0"),
    Upgrade(
        EXPRESS,
        "qs",
        "6.11.2",
        "6.12.0",
        'GET /items?file%252Etype=png:query["file%2Etype"]',
        "express@4.21.2",
    ),
]

ORDINARY = [
    Upgrade(DJANGO, "django", "4.2.16", "5.1.6"),
    Upgrade(DJANGO, "django", "5.2.4", "5.2.7"),
    Upgrade(FLASK, "flask", "2.3.3", "3.0.3", others=HUMANIZE),
    Upgrade(FLASK, "flask", "3.0.3", "3.1.0", others=HUMANIZE),
    Upgrade(FLASK, "werkzeug", "3.0.6", "3.1.3", others=f"flask@3.0.3 {HUMANIZE}"),
    Upgrade(FASTAPI, "fastapi", "0.110.3", "0.115.6", others=f"pydantic@2.9.2 {UVICORN}"),
    Upgrade(FASTAPI, "pydantic", "2.10.6", "2.11.7", others=f"fastapi@0.115.6 {UVICORN}"),
    Upgrade(AIOHTTP, "aiohttp", "3.10.11", "3.11.11"),
    Upgrade(DATASETTE, "datasette", "0.64.8", "0.65.1", others="setuptools@75.6.0"),
    Upgrade(EXPRESS, "express", "4.19.2", "4.21.2", others="qs@6.13.0"),
    Upgrade(FASTIFY, "fastify", "4.28.1", "5.2.1"),
    Upgrade(FASTIFY, "fastify", "5.2.1", "5.6.1"),
    Upgrade(KOA, "koa", "2.14.2", "2.15.3"),
    Upgrade(KOA, "koa", "2.15.3", "3.0.1"),
    Upgrade(JSON_SERVER, "json-server", "0.16.3", "0.17.4"),
]

# Healthy upgrades that need `--allow`. Express 5 rewrote its automatic response to OPTIONS.
STOPPED = [
    Upgrade(EXPRESS, "express", "4.21.2", "5.1.0", "OPTIONS /items/7:line 1", "qs@6.13.0"),
]

UPGRADES = REGRESSIONS + ORDINARY + STOPPED


def packages(upgrade, version):
    return sorted([f"{upgrade.package}@{version}", *upgrade.others.split()])


def directory(upgrade, version):
    return INSTALLS / "+".join(packages(upgrade, version))


def install(upgrade, version):
    target = directory(upgrade, version)
    if (target / "installed").exists():
        return

    names = packages(upgrade, version)
    if upgrade.server.installer == "pip":
        command = [OLD_PYTHON, "-m", "pip", "install", "--quiet", "--no-compile", "--upgrade"]
        command += ["--only-binary=:all:", "--no-warn-conflicts", f"--target={target}"]
        command += [name.replace("@", "==") for name in names]
    else:
        command = ["npm", "install", "--silent", "--ignore-scripts", f"--prefix={target}", *names]
    subprocess.run(command, check=True)
    (target / "installed").touch()


def start(machine, service, group, upgrade, version):
    [address] = free_addresses(1)
    installed = directory(upgrade, version)
    return machine.start(
        f"{service}-{group}",
        f"cd {SOURCES} && exec trimtab run --service {service} --group {group} "
        f"--address {address} -- {upgrade.server.command}",
        PORT=address.split(":")[1],
        PYTHONPATH=str(installed),
        NODE_PATH=str(installed / "node_modules"),
    )


def compare(machine, service, upgrade):
    """Starts both versions, and returns the command's exit code and the differences it found."""
    servers = []
    for group, version in (("old", upgrade.old), ("new", upgrade.new)):
        servers.append(start(machine, service, group, upgrade, version))
        machine.sh(f"trimtab wait {service} {group} --timeout 2m")

    requests = SOURCES / upgrade.server.requests
    code, output = machine.run(f"trimtab compare {service} new {requests} --output json")
    for server in servers:
        server.terminate()

    require(output, f"comparing {upgrade.package} {upgrade.new} failed with exit code {code}")
    return code, {
        f"{result['request']}:{difference['field']}": f"{difference['old']} -> {difference['new']}"
        for result in json.loads(output)["requests"]
        for difference in result["differences"]
    }


def upgrades(machine):
    machine.start("registry", "exec trimtab serve")
    wrong = []
    for number, upgrade in enumerate(UPGRADES):
        code, found = compare(machine, f"shop-{number}", upgrade)
        name = f"{upgrade.package} {upgrade.old} to {upgrade.new}"
        with open(machine.processes.directory / "results.log", "a") as log:
            print(f"{name}: exit code {code}, {found}", file=log)

        is_caught = code == DIFFERS and upgrade.finding in found
        if not (is_caught if upgrade.finding else code == 0):
            wrong.append(f"{name} exited with {code}: {found}")

    require(not wrong, "; ".join(wrong))
    return (
        f"caught {len(REGRESSIONS)} regressions, passed {len(ORDINARY)} healthy upgrades "
        f"and stopped {len(STOPPED)}"
    )


if __name__ == "__main__":
    for upgrade in UPGRADES:
        install(upgrade, upgrade.old)
        install(upgrade, upgrade.new)
