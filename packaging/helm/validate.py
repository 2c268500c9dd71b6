"""Installs and upgrades the chart on a real kube-apiserver, and writes the objects that it has stored to a directory.

There is no kubelet and no controller, so no pod starts. Run it in a network namespace of its own, as ./test does.
"""

import json
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

CHART = Path(__file__).resolve().parent / "quire"
START_TIMEOUT = 300
APP = "import runpy; runpy.run_path('/mnt/app.py')"
VALUES = {
    "app": {"image": "app", "command": ["python3", "-c", APP], "databases": ["/tmp/app.db"], "port": 8000},
    "archive": "/archive/quire",
    "volumes": [{"name": "archive", "hostPath": {"path": "/archive"}}],
    "volumeMounts": [{"name": "archive", "mountPath": "/archive"}],
    "monitoring": {"enabled": True, "docsUrl": "https://example.org/"},
}


def run(*command: str, text: str = "") -> str:
    """Returns the output of a command that must succeed."""
    return subprocess.run(command, check=True, input=text, stdout=subprocess.PIPE, text=True).stdout


def get(kind: str, name: str = "shop") -> Any:
    """An object, as the server has it."""
    return json.loads(run("kubectl", "get", kind, name, "--output=json"))


def start_server(work: Path, stack: ExitStack) -> None:
    """Starts etcd and the API server, and waits until that is ready."""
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
        "--service-cluster-ip-range=10.0.0.0/24",
    ]
    for command in (["etcd", f"--data-dir={work}/etcd"], server):
        log = stack.enter_context((work / f"{command[0]}.log").open("w"))
        stack.callback(stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log)).kill)
    for words in (
        f"set-cluster test --server=https://127.0.0.1:6443 --certificate-authority={work}/apiserver.crt",
        "set-credentials test --token=test",
        "set-context test --cluster=test --user=test",
        "use-context test",
    ):
        run("kubectl", "config", *words.split())
    deadline = time.monotonic() + START_TIMEOUT
    while subprocess.run(["kubectl", "get", "namespace", "default"], check=False, capture_output=True).returncode:
        if time.monotonic() > deadline:
            sys.exit(f"kube-apiserver is not ready:\n{(work / 'kube-apiserver.log').read_text()[-3000:]}")
        time.sleep(1)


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

        run("helm", "install", "shop", str(CHART), "--values=-", text=json.dumps(VALUES))
        secret = get("secret")["data"]
        run("helm", "upgrade", "shop", str(CHART), "--reuse-values", "--set=image.tag=next")
        assert get("secret")["data"] == secret, "an upgrade has changed the cluster key"
        assert get("poddisruptionbudget")["spec"]["minAvailable"] == get("statefulset")["spec"]["replicas"] - 1
        rules = get("prometheusrule")["spec"]["groups"][0]["rules"]
        assert all(rule["annotations"]["runbook_url"].startswith("https://example.org/docs/") for rule in rules)
        (out / "statefulset.json").write_text(json.dumps(get("statefulset")))
        (out / "secret.json").write_text(json.dumps(secret))

        run("helm", "uninstall", "shop")
        run("helm", "install", "shop", str(CHART))
        assert get("secret")["data"] == secret, "a new installation can't open the old volumes"


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
