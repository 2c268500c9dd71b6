"""Runs "Lose two hosts of containers" of docs/guides/recovery.md, with the archive in a mock of S3."""

import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

from customer import Customer
from guide import HERE, Host, blocks, join, start_cluster, wait_until_protected, write_files
from machines import BUILDER, Machine, make_network, wait

PAGE = (HERE / "../../docs/guides/recovery.md").read_text()
STORE = "10.0.0.10:9000"
ARCHIVE = "s3://shop-archive/production"
VARIABLES = f"""QUIRE_ARCHIVE={ARCHIVE}
AWS_REGION=eu-central-1
AWS_ACCESS_KEY_ID=dummy
AWS_SECRET_ACCESS_KEY=dummy
AWS_ENDPOINT_URL=http://{STORE}
AWS_METADATA_ENDPOINT=http://{STORE}
AWS_EC2_METADATA_DISABLED=true
"""
# What the page tells its reader to look for in the status.
CURRENT, AHEAD = "up to date", "transactions that this cluster has lost"


def wait_until_archived(host: Host) -> None:
    """Waits until the archive has every commit so far."""
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())

    def is_archived() -> bool:
        until = re.search(r"it has all commits before (\S+)", host.run("docker exec shop quire status").stdout)
        return until is not None and until[1] > now

    wait("the archive", is_archived)


def destroy(hosts: list[Host]) -> None:
    """Ends these hosts, and wipes their disks."""
    for host in hosts:
        host.shut_down()
        shutil.rmtree(host.disk)


def recover(survivor: Host, lost: list[Host], customer: Customer, *, is_behind: bool) -> None:
    """Follows the section as its reader would."""
    copy = survivor.disk / "shop-before-recovery"
    shutil.rmtree(copy, ignore_errors=True)
    comparison = survivor.must(blocks("1. Copy the data, and compare it with the archive", PAGE)[0])
    assert (copy / ".quire/cluster.key").exists() and any((copy / "pictures").iterdir())
    (last,) = re.findall(r"its last entry +(\d+)", comparison)
    archived = dict(re.findall(r"^(\S+): entry .* to entry (\d+)", comparison, flags=re.MULTILINE))
    assert set(archived) == {"shop", "shop.files"}, comparison
    assert all((int(entry) > int(last)) == is_behind for entry in archived.values()), comparison

    start, check = blocks("2. Start the node without the app", PAGE)
    survivor.must(start)
    status = ""

    def has_result() -> bool:
        nonlocal status
        status = survivor.run(check).stdout
        assert f": {CURRENT}" in status or "Start its `quire run`" not in status, status
        return AHEAD in status or f": {CURRENT}" in status

    wait("the check of the archive", has_result)
    assert (AHEAD in status, f": {CURRENT}" in status) == (is_behind, not is_behind), status
    if is_behind:
        survivor.must(blocks("3. Load the newer databases", PAGE)[0])
    # No container has the app, or could start it at a boot.
    assert survivor.must("podman ps --all --format {{.Names}}").split() == ["shop-node"]
    assert survivor.must("podman inspect --format {{.Config.Cmd}} shop-node").strip() == "[quire node]"

    start, invite, verify = blocks("4. Start the app, and add hosts", PAGE)
    survivor.must(start)
    customer.verify()
    with customer.during("two hosts are added"):
        survivor.must(invite)
        for host in lost:
            host.boot()
            join(host, survivor)
        wait_until_protected([survivor, *lost])
        wait_until_archived(survivor)
    assert "identical on all nodes" in survivor.must(verify)
    (url,) = re.findall(r"^QUIRE_ARCHIVE=(.*)", (survivor.home / ".env").read_text(), flags=re.MULTILINE)
    assert url == ARCHIVE + "-recovered" * is_behind, url
    assert f"archive {url}: " in survivor.run("docker exec shop quire status").stdout


def check_current_survivor(hosts: list[Host], customer: Customer) -> None:
    """A standby survives with all commits. Its invitation names a lost host."""
    with customer.during("uploads reach all hosts"):
        assert wait_until_protected(hosts) is hosts[0]
    first, survivor, third = hosts
    wait_until_archived(survivor)
    survivor.must("docker exec shop quire verify --files")
    print("two hosts are lost, and the survivor has all that the archive has")
    destroy([first, third])
    recover(survivor, [first, third], customer, is_behind=False)


def check_outdated_survivor(hosts: list[Host], customer: Customer) -> None:
    """The active host stops, and so lacks the last uploads when the others are lost."""
    survivor = wait_until_protected(hosts)
    lost = [host for host in hosts if host is not survivor]
    survivor.must("docker compose stop")
    with customer.during("uploads miss one host"):
        pass
    wait_until_archived(lost[0])
    print("the other two are lost, and the archive is ahead of the survivor")
    destroy(lost)
    recover(survivor, lost, customer, is_behind=True)


def main(work: Path) -> None:
    """`work` has the images of images.py."""
    make_network()
    builder = Machine(work, BUILDER)
    hosts = [Host(work, f"recovery{number}", f"10.0.0.{number}") for number in (1, 2, 3)]
    customer = Customer(lambda: [host.address for host in hosts if host.process])
    mock = [sys.executable, str(HERE / "../../tests/src/s3.py"), STORE, "dummy", "dummy", "{}", "1000"]
    store = subprocess.Popen(mock, stdout=subprocess.PIPE)
    try:
        assert store.stdout and store.stdout.readline() == b"ready\n"
        builder.boot()
        builder.must("docker tag example registry.example/shop:1")
        for host in hosts:
            host.boot()
        write_files(hosts[0], VARIABLES)
        start_cluster(hosts)
        check_current_survivor(hosts, customer)
        check_outdated_survivor(hosts, customer)
    except BaseException:
        for host in filter(lambda host: host.process, hosts):
            print(f"--- {host.name}")
            report = "for name in shop shop-node; do podman logs --tail 60 $name; podman exec $name quire status; done"
            print(host.run(f"exec 2>&1; set +e; {report}").stdout)
        raise
    finally:
        for machine in (builder, *hosts):
            machine.shut_down()
        store.kill()
        store.communicate()
    print("passed")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
