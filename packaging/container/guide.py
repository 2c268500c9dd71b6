"""Runs the commands of docs/guides/containers.md on three hosts, with Compose on podman, while a client uploads."""

import json
import re
import shutil
import sys
from http import HTTPStatus
from pathlib import Path
from typing import Any

from customer import Customer, build_releases, request
from machines import BUILDER, TIMEOUT, Machine, make_network, wait

HERE = Path(__file__).resolve().parent
EXAMPLE = HERE / "example"
GUIDE = (HERE / "../../docs/guides/containers.md").read_text()
HEALTH_INTERVAL = 5


def blocks(heading: str, page: str = GUIDE) -> list[str]:
    """The code blocks below a heading of a page."""
    section = re.split(r"^##+ ", page.split(f"# {heading}\n")[1], flags=re.MULTILINE)[0]
    return re.findall(r"^```\w+\n(.*?)^```", section, flags=re.MULTILINE | re.DOTALL)


def keys(file: Path) -> set[str]:
    """The lines of an app's file that apply to a container."""
    return {line for line in file.read_text().splitlines() if line and not line.startswith(("#", "run_as"))}


class Host(Machine):
    """A machine with podman's service, and with a timer for the health check in the place of systemd's."""

    def boot(self) -> None:
        """Starts it, and no container."""
        super().boot()
        self.start("exec podman system service --time 0 $DOCKER_HOST")
        self.start(f"while sleep {HEALTH_INTERVAL}; do podman healthcheck run shop >/dev/null 2>&1 || true; done")
        wait("podman's service", lambda: self.run("test -S /run/podman.sock").returncode == 0)

    def status(self) -> Any:
        """The output of `quire status`."""
        return json.loads(self.run("docker exec shop quire status --json").stdout or "{}")


def wait_until_protected(hosts: list[Host]) -> Host:
    """Waits for a healthy cluster of these voters, with two standbys. Returns the active host."""
    active: list[Host] = []

    def is_protected() -> bool:
        status = hosts[0].status()
        if not status.get("healthy"):
            return False
        voters = {node["id"]: node["name"] for node in status["nodes"] if node["voter"]}
        app = next(app for app in status["apps"] if app["name"] == "shop")
        active[:] = [host for host in hosts if host.name == voters.get(app["node"])]
        return len(status["nodes"]) == len(voters) == len(app["ready"]) + 1 == len(hosts) and bool(active)

    wait("a healthy cluster with two standbys", is_protected)
    return active[0]


def build(builder: Machine) -> None:
    """Steps 1 and 2, from the example without its file."""
    print("quire init describes the app in its image")
    assert (EXAMPLE / "Dockerfile").read_text().endswith(blocks("1. Add Quire to the image")[1])
    shutil.rmtree(builder.home)
    shutil.copytree(EXAMPLE, builder.home, ignore=shutil.ignore_patterns("quire.toml"))
    watch, additions, publish = blocks("2. Describe the app")
    init = builder.start(watch)

    def is_uploaded() -> bool:
        assert init.poll() is None, "quire init has ended"
        try:
            return request("127.0.0.1", "PUT", "/products/mug", b"picture", 8000)[0] == HTTPStatus.CREATED
        except ConnectionRefusedError:
            return False

    wait("an upload", is_uploaded)
    # The app has its database open only during a request, so it takes some for quire init to see that.
    for _ in range(300):
        assert is_uploaded()
    assert init.stdin
    init.stdin.write("\x03")
    init.stdin.flush()
    assert init.wait(TIMEOUT) == 0
    with (builder.home / "quire.toml").open("a") as file:
        file.write(additions)
    assert keys(builder.home / "quire.toml") == keys(EXAMPLE / "quire.toml"), (builder.home / "quire.toml").read_text()
    builder.must(publish)
    assert builder.run("docker run --rm registry.example/shop:1 sh -c 'command -v curl wget'").stdout == ""
    build_releases(builder)


def join(host: Host, source: Host) -> None:
    """Step 5, with the files of another host."""
    shutil.copytree(source.home, host.home, dirs_exist_ok=True)
    host.must(blocks("5. Start the others")[0].replace("10.0.0.2", host.address))


def write_files(first: Host, more_variables: str = "") -> None:
    """The files of step 3."""
    compose, variables, _ = blocks("3. Start the first host")
    assert compose == (EXAMPLE / "compose.yaml").read_text()
    (first.home / "compose.yaml").write_text(compose)
    (first.home / ".env").write_text(variables + more_variables)


def start_cluster(hosts: list[Host]) -> None:
    """The commands of steps 3 to 5."""
    print("the hosts start")
    first = hosts[0]
    first.must(blocks("3. Start the first host")[2])
    first.must(blocks("4. Invite the others")[0])
    for host in hosts[1:]:
        join(host, first)


def set_up(hosts: list[Host], customer: Customer) -> None:
    """Steps 3 to 6, for an app that has data already."""
    first = hosts[0]
    write_files(first)
    old = "import shop; shop.migrate(); shop.app.test_client().put('/products/old', data=b'before Quire')"
    first.must(f'docker compose run --rm --no-TTY app python3 -c "{old}"')
    customer.acknowledged["old"] = b"before Quire"
    start_cluster(hosts)
    assert wait_until_protected(hosts) is first
    assert first.must("docker exec shop id -u").strip() != "0"
    with customer.during("a rehearsal"):
        first.must(blocks("6. Rehearse a failover")[0])
    assert wait_until_protected(hosts) is not first


def check_releases(hosts: list[Host], customer: Customer) -> None:
    """An update, a broken image and a rollback fail no request."""
    update, diagnose = blocks("Update")
    with customer.during("an update with a migration"):
        for host in hosts:
            host.must(update)
            assert customer.get("/")["title"] == "Shop 2", "a health check has passed for a release that doesn't run"

    # The harder case: that host has to give the app away first.
    active = wait_until_protected(hosts)
    with customer.during("a broken image"):
        failed = active.run(update.replace("TAG=2", "TAG=broken"))
        assert failed.returncode != 0 and "unhealthy" in failed.stderr, failed
        ready, logs = (active.run(line) for line in diagnose.splitlines()[1:])
        assert ready.returncode == 1 and "has failed to start here" in ready.stdout, ready
        assert "TYPO" in logs.stdout, logs
        assert customer.get("/")["title"] == "Shop 2"
        active.must(update)

    with customer.during("an image with a broken worker"):
        assert hosts[0].run(update.replace("TAG=2", "TAG=broken-worker")).returncode != 0
        hosts[0].must(update)

    with customer.during("a rollback"):
        for host in hosts:
            host.must(blocks("Roll back")[0])
        assert customer.get("/")["title"] == "Shop"


def check_commands(hosts: list[Host], customer: Customer) -> None:
    """A command and a job run on the active host alone."""
    print("a management command and a job")
    active, report = wait_until_protected(hosts), f"{customer.get('/')['products']} products\n"
    job = blocks("Schedule a job")[0].partition(" root ")[2]
    for command in (blocks("Run a management command")[0], job):
        assert [host.must(command) for host in hosts] == [report if host is active else "" for host in hosts]
    wait("the job's result", lambda: "report" in [job["name"] for job in hosts[0].status()["jobs"]])
    write = "python3 -c \"import shop; assert shop.app.test_client().put('/products/new').status_code == 201\""
    assert active.run(f"docker exec shop {write}").returncode != 0
    active.must(f"docker exec shop quire run --with shop -- {write}")
    customer.acknowledged["new"] = b""


def check_deaths(hosts: list[Host], customer: Customer) -> None:
    """The active host dies and returns; then the first one is lost with its volume."""
    active = wait_until_protected(hosts)
    with customer.during("the active host dies", may_fail=True):
        active.kill()
    with customer.during("it returns", may_fail=True):
        active.boot()
        # As the engine does at a boot.
        active.must("podman start --all --filter restart-policy=always")
        wait_until_protected(hosts)

    first, survivor = hosts[:2]
    with customer.during("the first host is replaced", may_fail=True):
        first.shut_down()
        shutil.rmtree(first.disk)
        first.boot()
        invitation = survivor.must(blocks("Replace a host")[0]).strip()
        variables = survivor.home / ".env"
        variables.write_text(re.sub("QUIRE_JOIN=.*", f"QUIRE_JOIN={invitation}", variables.read_text()))
        join(first, survivor)
        wait_until_protected(hosts)
        first.must(f"docker exec shop quire app move shop --to {first.name}")
    assert wait_until_protected(hosts) is first
    first.must("docker exec shop quire verify")


def main(work: Path) -> None:
    """`work` has the images of images.py."""
    make_network()
    builder = Machine(work, BUILDER)
    hosts = [Host(work, f"host{number}", f"10.0.0.{number}") for number in (1, 2, 3)]
    customer = Customer(lambda: [host.address for host in hosts if host.process])
    try:
        builder.boot()
        build(builder)
        for host in hosts:
            host.boot()
        set_up(hosts, customer)
        check_releases(hosts, customer)
        check_commands(hosts, customer)
        check_deaths(hosts, customer)
    except BaseException:
        print(builder.log.read_text()[-3000:])
        for host in filter(lambda host: host.process, hosts):
            print(f"--- {host.name}")
            print(host.run("exec 2>&1; podman logs --tail 60 shop; podman exec shop quire status").stdout)
        raise
    finally:
        for machine in (builder, *hosts):
            machine.shut_down()
    print("passed")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
