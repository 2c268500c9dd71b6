"""Installs, upgrades and rolls back the chart on a real kube-apiserver and kube-controller-manager, and writes the
objects that they have stored to a directory.

No pod starts: the test reports their status, as a kubelet would. Run it in a network namespace of its own, as
./test does.
"""

import base64
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

CHART = Path(__file__).resolve().parent / "quire"
START_TIMEOUT = 300
MAX_RELEASE_BYTES = 128
APP = "import runpy; runpy.run_path('/mnt/app.py')"
VALUES = {
    "app": {"image": "app", "command": ["python3", "-c", APP], "databases": ["/tmp/app.db"], "port": 8000},
    "archive": "/archive/quire",
    "volumes": [{"name": "archive", "hostPath": {"path": "/archive"}}],
    "volumeMounts": [{"name": "archive", "mountPath": "/archive"}],
    "serviceAccountName": "archiver",
    "monitoring": {"enabled": True, "docsUrl": "https://example.org/"},
}


def run(*command: str, text: str = "") -> str:
    """Returns the output of a command that must succeed."""
    return subprocess.run(command, check=True, input=text, stdout=subprocess.PIPE, text=True).stdout


def get(kind: str, name: str = "shop") -> Any:
    """An object, as the server has it."""
    return json.loads(run("kubectl", "get", kind, name, "--output=json"))


def wait(what: str, condition: Callable[[], object]) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + START_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {START_TIMEOUT} s: {what}")
        time.sleep(0.3)


def exists(kind: str, name: str) -> bool:
    """Whether the server responds, and has an object."""
    return subprocess.run(["kubectl", "get", kind, name], check=False, capture_output=True).returncode == 0


def start_server(work: Path, stack: ExitStack) -> None:
    """Starts etcd, the API server and the controllers."""
    run("ip", "link", "set", "lo", "up")
    run("openssl", "genrsa", "-out", f"{work}/accounts.key", "2048")
    (work / "tokens.csv").write_text("test,test,test,system:masters\n")
    server = [
        "kube-apiserver",
        "--etcd-servers=http://127.0.0.1:2379",
        "--bind-address=127.0.0.1",
        "--advertise-address=192.0.2.1",
        "--endpoint-reconciler-type=none",
        f"--cert-dir={work}",
        f"--token-auth-file={work}/tokens.csv",
        f"--service-account-key-file={work}/accounts.key",
        f"--service-account-signing-key-file={work}/accounts.key",
        "--service-account-issuer=test",
        "--authorization-mode=RBAC",
        "--service-cluster-ip-range=10.0.0.0/24",
    ]

    def start(*command: str) -> None:
        log = stack.enter_context((work / f"{command[0]}.log").open("w"))
        stack.callback(stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)).kill)

    start("etcd", f"--data-dir={work}/etcd", "--unsafe-no-fsync")
    start(*server)
    for words in (
        f"set-cluster test --server=https://127.0.0.1:6443 --certificate-authority={work}/apiserver.crt",
        "set-credentials test --token=test",
        "set-context test --cluster=test --user=test",
        "use-context test",
    ):
        run("kubectl", "config", *words.split())
    wait("the API server", lambda: exists("namespace", "default"))
    controllers = "--controllers=statefulset,serviceaccount,garbagecollector"
    start(
        "kube-controller-manager", f"--kubeconfig={work}/config", controllers, "--leader-elect=false", "--secure-port=0"
    )
    wait("the controllers", lambda: exists("serviceaccount", "default"))


def define_monitoring() -> None:
    """Defines the Prometheus operator's kinds, without their schemas."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in ("ServiceMonitor", "PrometheusRule"):
        plural = f"{kind.lower()}s"
        definition = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.monitoring.coreos.com"},
            "spec": {
                "group": "monitoring.coreos.com",
                "scope": "Namespaced",
                "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
            },
        }
        run("kubectl", "create", "--filename=-", text=json.dumps(definition))
    run("kubectl", "wait", "--for=condition=Established", "--timeout=120s", "crd", "--all")


def pods(release: str) -> dict[int, Any]:
    """The pods of a release, by ordinal."""
    listed = run("kubectl", "get", "pods", f"--selector=app.kubernetes.io/instance={release}", "--output=json")
    return {int(pod["metadata"]["name"].rpartition("-")[2]): pod for pod in json.loads(listed)["items"]}


def tags(release: str) -> list[str]:
    """The image tags of a release's pods."""
    return [pod["spec"]["containers"][0]["image"].partition(":")[2] for _, pod in sorted(pods(release).items())]


def report(release: str, ordinal: int, *, ready: bool) -> None:
    """Reports a pod's status. Its readiness is old enough for minReadySeconds."""
    condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": "2020-01-01T00:00:00Z"}
    status = json.dumps({"status": {"phase": "Running", "conditions": [condition]}})
    run("kubectl", "patch", "pod", f"{release}-{ordinal}", "--subresource=status", "--type=merge", f"--patch={status}")


def settle(release: str, expected: list[str]) -> None:
    """Waits until the controller has acted on the latest change, and the pods have these tags."""

    def is_settled() -> bool:
        found = get("statefulset", release)
        return (
            found["status"].get("observedGeneration") == found["metadata"]["generation"] and tags(release) == expected
        )

    wait(f"{release} has the tags {expected}", is_settled)


def roll(release: str, old: str, new: str) -> None:
    """Follows a rolling update of three ready pods."""
    for ordinal in (2, 1, 0):
        settle(release, [old] * ordinal + [new] * (3 - ordinal))
        report(release, ordinal, ready=True)


def upgrade(release: str, *flags: str) -> str:
    """Upgrades a release to this chart. Returns why that was refused, if it was."""
    done = subprocess.run(["helm", "upgrade", release, str(CHART), *flags], check=False, capture_output=True, text=True)
    return done.stderr if done.returncode else ""


def must_upgrade(release: str, *flags: str) -> None:
    """Upgrades a release to this chart."""
    refusal = upgrade(release, *flags)
    assert not refusal, refusal


def edit_secret(release: str) -> Any:
    """Replaces the key and the users, and returns the Secret's data."""
    data = {key: base64.b64encode(os.urandom(32)).decode() for key in ("cluster.key", "users.json")}
    run("kubectl", "patch", "secret", release, "--patch", json.dumps({"data": data}))
    return get("secret", release)["data"]


def check_degraded_upgrades(release: str, chart: Path) -> None:
    """An upgrade stops no second pod while one is down, and a rollback doesn't restore a revoked key."""
    run("helm", "install", release, str(chart), "--set=image.tag=a")
    settle(release, ["a", "a", "a"])
    secret = edit_secret(release)
    for ordinal in range(3):
        report(release, ordinal, ready=ordinal != 0)
    refusal = upgrade(release, "--reuse-values", "--set=image.tag=b")
    assert f"not ready: {release}-0." in refusal, refusal

    # The remedy that the refusal names.
    must_upgrade(release, "--reuse-values", "--set=image.tag=b", *refusal.split("`")[1].split())
    settle(release, ["a", "a", "a"])
    run("kubectl", "delete", "pod", f"{release}-0")
    settle(release, ["b", "a", "a"])
    report(release, 0, ready=True)
    must_upgrade(release, "--reuse-values", "--set=updateStrategy=RollingUpdate")
    settle(release, ["b", "a", "b"])
    report(release, 2, ready=True)
    settle(release, ["b", "b", "b"])
    report(release, 1, ready=True)
    assert get("secret", release)["data"] == secret, "an upgrade has changed the Secret"

    # An image that never gets ready halts the update, and a later upgrade or a rollback repairs that.
    secret = edit_secret(release)
    for tag in ("broken", "still-broken"):
        must_upgrade(release, "--reuse-values", f"--set=image.tag={tag}")
        settle(release, ["b", "b", tag])
    run("helm", "rollback", release, "3")
    settle(release, ["b", "b", "b"])
    run("helm", "rollback", release, "2")
    assert get("secret", release)["data"] == secret, "a rollback has changed the Secret"


def check_released(chart: Path) -> None:
    """A release of 0.2.0 keeps its Secret, without which its volumes can't be opened."""
    run("helm", "install", "old", str(chart), "--set=image.tag=a")
    settle("old", ["a", "a", "a"])
    for ordinal in range(3):
        report("old", ordinal, ready=True)
    secret = edit_secret("old")
    run("kubectl", "annotate", "secret", "old", "helm.sh/resource-policy-")
    assert "kubectl annotate secret old" in upgrade("old")
    run("kubectl", "annotate", "secret", "old", "helm.sh/resource-policy=keep")
    must_upgrade("old", "--reuse-values", "--set=image.tag=b")
    roll("old", "a", "b")
    assert get("secret", "old")["data"] == secret


def render(chart: Path, values: Any) -> str:
    """The objects of a release, without its random Secret."""
    return run(
        "helm", "template", "shop", str(chart), "--set=existingSecret=key", "--values=-", text=json.dumps(values)
    )


def check_values(previous: Path) -> None:
    """Released values give the same objects, and a release's id changes with all that the app gets."""
    for name in ("Chart.yaml", "alerts.yaml"):
        shutil.copy(CHART / name, previous)
    for values in ({}, {"replicas": 1}, VALUES):
        assert render(CHART, values) == render(previous, values), values

    def release(app: dict[str, str], **others: Any) -> str:
        rendered = render(CHART, {"app": {"image": "shop:1", "file": "quire.toml", **app}, **others})
        return rendered.partition("QUIRE_RELEASE, value: ")[2].split('"')[1]

    ids = [
        release({}),
        release({"image": "other.example/shop:1"}),
        release({"image": f"shop:{'1' * 128}@sha256:{'0' * 64}"}),
        release({"file": "other.toml"}),
        release({}, env=[{"name": "MODE", "value": "fast"}]),
        release({}, envFrom=[{"secretRef": {"name": "shop-2"}}]),
    ]
    assert len(set(ids)) == len(ids) and max(map(len, ids)) <= MAX_RELEASE_BYTES, ids
    assert release({}, image={"tag": "next"}, replicas=5) == ids[0]
    for flags, refusal in (
        ("app.file=quire.toml", "needs app.image"),
        ("app.image=shop:latest,app.file=quire.toml", "a tag of its own"),
        ("app.image=registry.example:5000/shop,app.file=quire.toml", "a tag of its own"),
        ("app.image=shop:1,app.file=quire.toml,app.command={shop}", "replaces app.command"),
        ("app.image=shop:1,app.file=quire.toml,app.dataDirs={data}", "not an absolute path"),
    ):
        assert refusal in upgrade("refused", "--install", f"--set={flags}"), flags


def main(work: Path, out: Path) -> None:
    """Writes statefulset.json and secret.json."""
    with ExitStack() as stack:
        start_server(work, stack)
        define_monitoring()
        # The server warns of a workload whose pods this would refuse.
        run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/warn=restricted")
        for replicas in (1, 3, 5):
            rendered = run("helm", "template", "plain", str(CHART), f"--set=replicas={replicas}")
            check = ["--dry-run=server", "--validate=strict", "--warnings-as-errors"]
            run("kubectl", "create", *check, "--filename=-", text=rendered)

        check_values(work / "previous")
        check_degraded_upgrades("new", CHART)
        check_degraded_upgrades("released", work / "released")
        check_released(work / "released")

        run("kubectl", "create", "serviceaccount", "archiver")
        run("helm", "install", "shop", str(CHART), "--values=-", text=json.dumps(VALUES))
        secret = get("secret")["data"]
        run("helm", "upgrade", "shop", str(CHART), "--reuse-values", "--set=image.tag=next")
        assert get("secret")["data"] == secret, "an upgrade has changed the cluster key"
        assert get("poddisruptionbudget")["spec"]["minAvailable"] == get("statefulset")["spec"]["replicas"] - 1
        rules = get("prometheusrule")["spec"]["groups"][0]["rules"]
        assert all(rule["annotations"]["runbook_url"].startswith("https://example.org/docs/") for rule in rules)
        assert rules[0]["expr"] == 'absent(quire_build_info{namespace="default",job="shop-nodes"})'
        wait("a pod", lambda: exists("pod", "shop-0"))
        assert get("pod", "shop-0")["spec"]["serviceAccountName"] == "archiver"
        (out / "statefulset.json").write_text(json.dumps(get("statefulset")))
        (out / "secret.json").write_text(json.dumps(secret))

        run("helm", "uninstall", "shop")
        run("helm", "install", "shop", str(CHART))
        assert get("secret")["data"] == secret, "a new installation can't open the old volumes"


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]), Path(sys.argv[2]))
    except TimeoutError:
        for file in sorted(Path(sys.argv[1]).glob("*.log")):
            print(f"--- {file.name}\n{file.read_text()[-3000:]}")
        raise
