"""Runs the pods of the chart's StatefulSet as processes, each in namespaces of its own, and does to them what a kubelet
would. It runs in a root that is thrown away (../root), whose own programs take the place of the images."""

import base64
import http
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, Optional

SHARED = Path("/mnt")
SET = json.loads((SHARED / "statefulset.json").read_text())
SPEC = SET["spec"]["template"]["spec"]
SECRET = {key: base64.b64decode(value) for key, value in json.loads((SHARED / "secret.json").read_text()).items()}
DOMAIN = f"{SET['spec']['serviceName']}.{SET['metadata']['namespace']}.svc"
SECURITY = SPEC["securityContext"]
TIMEOUT = 180


def sh(script: str) -> None:
    """Runs commands that must succeed."""
    subprocess.run(["sh", "-ec", script], check=True)


def wait(what: str, condition: Callable[[], object]) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {TIMEOUT} s: {what}")
        time.sleep(0.5)


class Pod:
    """A pod. Each start gives it a new address and new ephemeral files."""

    addresses = iter(range(10, 250))

    def __init__(self, ordinal: int) -> None:
        self.name = f"{SET['metadata']['name']}-{ordinal}"
        self.claim = Path("/claims", self.name)
        self.address = ""
        self.process: Optional[subprocess.Popen[bytes]] = None
        sh(f"""ip netns add {self.name}
            ip link add {self.name} type veth peer name eth0 netns {self.name}
            ip link set {self.name} master pods up
            ip -netns {self.name} link set eth0 up
            ip -netns {self.name} link set lo up""")

    def start(self) -> None:
        """Sets up its network and volumes, and runs its containers."""
        self.address = f"192.0.2.{next(Pod.addresses)}"
        sh(f"""ip -netns {self.name} address flush dev eth0
            ip -netns {self.name} address add {self.address}/24 dev eth0""")
        hosts = [line for line in Path("/etc/hosts").read_text().splitlines() if f" {self.name}." not in line]
        Path("/etc/hosts").write_text("\n".join([*hosts, f"{self.address} {self.name}.{DOMAIN}\n"]))
        shutil.rmtree(Path("/pods", self.name), ignore_errors=True)
        volumes = {volume["name"]: self.prepare(volume) for volume in SPEC["volumes"]}
        self.claim.mkdir(parents=True, exist_ok=True)
        self.claim.chmod(0o777)
        volumes["data"] = self.give_to_group(self.claim, "g+rwX")
        for container in SPEC["initContainers"]:
            assert self.run(container, volumes).wait() == 0, container["name"]
        self.process = self.run(SPEC["containers"][0], volumes)

    def prepare(self, volume: dict[str, Any]) -> Path:
        """The directory of a volume."""
        if "hostPath" in volume:
            return Path(volume["hostPath"]["path"])
        path = Path("/pods", self.name, volume["name"])
        path.mkdir(parents=True)
        if "secret" not in volume:
            return self.give_to_group(path, "g+rwX")
        (path / "..data").mkdir()
        for key, value in SECRET.items():
            (path / "..data" / key).write_bytes(value)
            (path / "..data" / key).chmod(volume["secret"]["defaultMode"])
            (path / key).symlink_to(f"..data/{key}")
        return self.give_to_group(path, "g+rX")

    def give_to_group(self, path: Path, mode: str) -> Path:
        """As fsGroup does."""
        sh(f"chgrp -R {SECURITY['fsGroup']} {path}; chmod -R {mode} {path}; find {path} -type d -exec chmod g+s {{}} +")
        return path

    def as_user(self, container: dict[str, Any], *command: str) -> list[str]:
        """A command with the user and the environment of a container."""
        env = {"PATH": os.environ["PATH"], "HOME": "/", "AWS_EC2_METADATA_DISABLED": "true"}
        for variable in container.get("env", []):
            source = variable.get("valueFrom", {})
            if "secretKeyRef" in source:
                env[variable["name"]] = SECRET[source["secretKeyRef"]["key"]].decode()
            elif source:
                env[variable["name"]] = {"metadata.name": self.name}[source["fieldRef"]["fieldPath"]]
            else:
                env[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], variable["value"])
        user = [f"--reuid={SECURITY['runAsUser']}", f"--regid={SECURITY['runAsGroup']}"]
        user += [f"--groups={SECURITY['fsGroup']}", "--no-new-privs"]
        return ["setpriv", *user, "env", "-i", *(f"{key}={value}" for key, value in env.items()), *command]

    def run(self, container: dict[str, Any], volumes: dict[str, Path]) -> "subprocess.Popen[bytes]":
        """Starts a container."""
        steps = ["mount -t tmpfs tmpfs /tmp"]
        for mount in container["volumeMounts"]:
            options = "bind,ro" if mount.get("readOnly") else "bind"
            steps += [f"mkdir -p {mount['mountPath']}"]
            steps += [f"mount -o {options} {volumes[mount['name']]} {mount['mountPath']}"]
        steps.append(f"exec {shlex.join(self.as_user(container, *container['command']))}")
        alone = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--ipc"]
        with (SHARED / f"{self.name}.log").open("a") as log:
            command = ["ip", "netns", "exec", self.name, *alone, "sh", "-ec", "\n".join(steps)]
            return subprocess.Popen(command, stdout=log, stderr=log)

    def first_process(self) -> int:
        """The container's process 1."""
        assert self.process
        return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())

    def stop(self, how: signal.Signals) -> None:
        """Signals it, and waits for the grace period."""
        assert self.process
        os.kill(self.first_process(), how)
        self.process.wait(SPEC["terminationGracePeriodSeconds"])

    def quire(self, *arguments: str) -> "subprocess.CompletedProcess[str]":
        """As `kubectl exec` runs it."""
        enter = ["nsenter", f"--target={self.first_process()}", "--mount", "--pid", "--net", "--ipc"]
        command = self.as_user(SPEC["containers"][0], "/opt/quire/quire", *arguments)
        return subprocess.run([*enter, *command], check=False, capture_output=True, text=True)

    def status(self, path: str) -> int:
        """The status of a request from outside the pod, without a user; 0 without a response."""
        try:
            with urllib.request.urlopen(f"http://{self.address}:4001{path}", timeout=5) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            return error.code
        except OSError:
            return 0

    def is_ready(self) -> bool:
        """Its startup and readiness probes."""
        assert self.process and self.process.poll() is None, f"{self.name} has ended"
        container = SPEC["containers"][0]
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        with socket.socket() as probe:
            probe.settimeout(5)
            if probe.connect_ex((self.address, ports[container["startupProbe"]["tcpSocket"]["port"]])):
                return False
        return self.status(container["readinessProbe"]["httpGet"]["path"]) == http.HTTPStatus.OK


def acknowledged() -> list[str]:
    """The rows whose commits were acknowledged to the apps."""
    return Path("/archive/acknowledged").read_text().split("\n")[:-1]


def members(pod: Pod) -> dict[str, str]:
    """The voters' ids by name, if the cluster is healthy and has no other members."""
    result = pod.quire("status", "--json")
    nodes = json.loads(result.stdout)["nodes"] if result.returncode == 0 else []
    return {node["name"]: node["id"] for node in nodes} if all(node["voter"] for node in nodes) else {}


def check(pods: list[Pod], rows: list[str]) -> dict[str, str]:
    """Waits until the pods are the cluster and each app commits. All must have these rows. Returns the members."""
    for pod in pods:
        wait(f"{pod.name} is ready", pod.is_ready)
    found: dict[str, str] = {}

    def is_complete() -> bool:
        found.clear()
        found.update(members(pods[0]))
        return found.keys() == {pod.name for pod in pods}

    wait("the pods are the members", is_complete)
    before = len(acknowledged())
    wait("each app commits", lambda: {row.split("/")[0] for row in acknowledged()[before:]} == found.keys())
    for pod in pods:
        result = pod.quire("shell", "--db", "app", "SELECT id FROM visits")
        assert set(rows) <= set(result.stdout.split()), f"{pod.name} lacks acknowledged rows: {result.stderr}"
    return found


def main() -> None:
    """Takes a cluster through what Kubernetes does to it."""
    Path("/etc/hosts").write_text("127.0.0.1 localhost\n")
    Path("/etc/nsswitch.conf").write_text("hosts: files\n")
    shutil.copy(SHARED / "quire", "/usr/bin/quire")
    sh("""install -d -m 1777 /archive; install -m 666 -o 990 /dev/null /archive/acknowledged
        ip link add pods type bridge; ip address add 192.0.2.1/24 dev pods; ip link set pods up""")
    pods = [Pod(ordinal) for ordinal in range(SET["spec"]["replicas"])]

    print("the pods start")
    for pod in pods:
        pod.start()
    first = check(pods, [])
    assert pods[0].status("/db/query?q=SELECT+1") == http.HTTPStatus.UNAUTHORIZED
    assert pods[0].status("/metrics") == http.HTTPStatus.OK

    print("an app crashes at each start; a rolling update repairs it")
    crash = Path(f"/archive/{pods[-1].name}.crash")
    crash.touch()
    readiness = SPEC["containers"][0]["readinessProbe"]["httpGet"]["path"]
    wait("its pod is unready", lambda: pods[-1].status(readiness) == http.HTTPStatus.SERVICE_UNAVAILABLE)
    wait("its node is still ready", lambda: pods[-1].status("/readyz") == http.HTTPStatus.OK)
    crash.unlink()
    for pod in reversed(pods):
        pod.stop(signal.SIGTERM)
        pod.start()
        wait(f"{pod.name} is ready", pod.is_ready)
    assert check(pods, acknowledged()) == first

    print("a pod is killed, and its volume deleted")
    pods[0].stop(signal.SIGKILL)
    shutil.rmtree(pods[0].claim)
    pods[0].start()
    replaced = check(pods, acknowledged())
    assert [name for name in sorted(first) if replaced[name] != first[name]] == [pods[0].name]

    print("all volumes are deleted")
    rows = acknowledged()
    wait("the archive has all rows", lambda: pods[0].quire("verify", "--archive").returncode == 0)
    for pod in pods:
        pod.stop(signal.SIGKILL)
        shutil.rmtree(pod.claim)
    for pod in pods:
        pod.start()
    check(pods, rows)
    print("passed")


if __name__ == "__main__":
    try:
        main()
    except BaseException:
        for file in sorted(SHARED.glob("*.log")):
            print(f"--- {file.name}\n{file.read_text()[-3000:]}")
        raise
