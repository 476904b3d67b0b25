"""A private Kubernetes control plane, and a stand-in for the kubelet that runs its pods in network namespaces.

etcd, kube-apiserver and the job controller are real, and listen only on the loopback of a namespace of their own. No
image is run: a pod's command and environment run on this machine, as process 1 of a PID namespace.

    micromamba create -p DIR -c conda-forge kubernetes-server kubernetes-client etcd    # then put DIR/bin on PATH
"""

import base64
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.helpers.heturun_jobs import ROOT
from tests.helpers.netns import NAMES, TwoHosts, two_hosts

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
CONTROLLERS = ("job", "serviceaccount", "garbage-collector", "persistentvolumeclaim-protection")
SERVER = "https://127.0.0.1:6443"
ETCD = "http://127.0.0.1:2379"
INDEX = "batch.kubernetes.io/job-completion-index"
Object = dict[str, Any]


def wait_for(what: str, condition: Callable[[], Any], *, limit_s: float = 120.0) -> Any:
    """Return the first true value of `condition`."""
    deadline = time.monotonic() + limit_s
    while not (found := condition()):
        assert time.monotonic() < deadline, f"waited {limit_s:g} s for {what}"
        time.sleep(0.5)
    return found


@dataclass
class ControlPlane:
    """The API server on host "api"; pods run on the other hosts of `net`."""

    net: TwoHosts
    folder: Path

    def start(self) -> None:
        folder = self.folder
        token = secrets.token_hex(16)
        subprocess.run(["openssl", "genrsa", "-out", folder / "sa.key", "2048"], check=True, capture_output=True)
        (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        config = {
            "clusters": [{"name": "c", "cluster": {"server": SERVER, "certificate-authority": "certs/apiserver.crt"}}],
            "users": [{"name": "u", "user": {"token": token}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        }
        (folder / "config").write_text(json.dumps({"apiVersion": "v1", "current-context": "c", **config}))
        self._serve(
            f"etcd --data-dir etcd --unsafe-no-fsync --listen-client-urls {ETCD} --advertise-client-urls {ETCD}"
        )
        self._serve(
            f"kube-apiserver --etcd-servers {ETCD} --bind-address 127.0.0.1 --endpoint-reconciler-type none "
            f"--advertise-address {self.net.addresses['api']} --cert-dir certs --token-auth-file tokens.csv "
            f"--service-account-key-file sa.key --service-account-signing-key-file sa.key "
            f"--service-account-issuer {SERVER} --service-cluster-ip-range 10.96.0.0/24"
        )
        wait_for("the API server's certificate", (folder / "certs" / "apiserver.crt").exists)
        wait_for("the API server", lambda: self.kubectl("get", "namespace", "default", check=False))
        controllers = ",".join(f"{name}-controller" for name in CONTROLLERS)
        self._serve(
            f"kube-controller-manager --kubeconfig config --secure-port 0 --leader-elect=false "
            f"--controllers {controllers}"
        )
        wait_for("the controllers", lambda: self.kubectl("get", "serviceaccount", "default", check=False))

    def _serve(self, command: str) -> None:
        words = command.split()
        with (self.folder / f"{words[0]}.log").open("wb") as log:
            self.net.sshds.append(self.net.run_in("api", words, cwd=self.folder, stdout=log, stderr=log))

    def kubectl(self, *words: str, given: str = "", check: bool = True) -> str:
        own = ["--kubeconfig", str(self.folder / "config"), "--cache-dir", str(self.folder / "cache")]
        command = self.net.command("api", ["kubectl", *own, *words])
        done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=90)
        deleted = words[0] == "patch" and "NotFound" in done.stderr  # as the controller does to a failed Job's pods
        assert not check or deleted or done.returncode == 0, done.stderr
        return done.stdout

    def items(self, kinds: str) -> list[Object]:
        return json.loads(self.kubectl("get", kinds, "-o", "json"))["items"]


@contextmanager
def control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Start a control plane, or skip the test where its programs are missing. It ends with its namespace."""
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        pytest.skip(f"no {', '.join(missing)} on PATH (conda-forge: kubernetes-server kubernetes-client etcd)")
    with two_hosts("api") as net:
        plane = ControlPlane(net, folder)
        plane.start()
        yield plane


def expanded(text: str, env: dict[str, str]) -> str:
    """Expand $(NAME) and $$ as a kubelet does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: env.get(found[1], found[0]) if found[1] else "$", text)


@dataclass
class RunningPod:
    name: str
    index: int
    process: subprocess.Popen[bytes]
    log: Path
    evicted: bool = False
    status: int | None = None

    def kill(self) -> None:
        psutil.Process(self.process.pid).children()[0].kill()

    def evict(self) -> None:
        self.evicted = True
        psutil.Process(self.process.pid).children()[0].send_signal(signal.SIGTERM)


class Kubelet:
    """Runs pod i on host i, with each claim as a directory of `folder`, and reports the ends of pods."""

    def __init__(self, plane: ControlPlane, folder: Path) -> None:
        self._plane = plane
        self.folder = folder
        self.pods: list[RunningPod] = []

    def sync(self) -> None:
        for pod in self.pods:
            if pod.status is None and (status := pod.process.poll()) is not None:
                pod.status = 128 - status if status < 0 else status
                self._report_end(pod)
        for new in self._plane.items("pods"):
            if new["metadata"]["name"] not in [pod.name for pod in self.pods]:
                self.pods.append(self._start(new))
                self._set_status(self.pods[-1], {"phase": "Running"})

    def logs(self) -> str:
        return "\n".join(f"== {pod.name}: {pod.status}\n{pod.log.read_text()[-3000:]}" for pod in self.pods)

    def _start(self, pod: Object) -> RunningPod:
        net = self._plane.net
        spec = pod["spec"]
        name = pod["metadata"]["name"]
        (container,) = spec["containers"]
        index = int(pod["metadata"]["labels"][INDEX])
        env = self._environment(pod)
        self._publish_name(pod, net.addresses[NAMES[index]])
        claims = {
            each["name"]: each["persistentVolumeClaim"] for each in spec["volumes"] if "persistentVolumeClaim" in each
        }
        steps = [["hostname", spec["hostname"]]]
        for mount in container["volumeMounts"]:
            if mount["name"] in claims:
                volume = str(self.folder / claims[mount["name"]]["claimName"])
                steps += [["mkdir", "-p", volume, mount["mountPath"]], ["mount", "--bind", volume, mount["mountPath"]]]
        script = " && ".join([*map(shlex.join, steps), 'exec "$@"'])
        command = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", script, "sh"]
        command += [expanded(word, env) for word in container["command"]]
        log = self.folder / f"{name}.log"
        with log.open("wb") as out:
            process = net.run_in(NAMES[index], command, env=env, cwd=ROOT, stdout=out, stderr=out)
        return RunningPod(name, index, process, log)

    def _environment(self, pod: Object) -> dict[str, str]:
        (container,) = pod["spec"]["containers"]
        env = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}  # the image's
        for source in container["envFrom"]:
            secret = json.loads(self._plane.kubectl("get", "secret", source["secretRef"]["name"], "-o", "json"))
            env |= {name: base64.b64decode(value).decode() for name, value in secret["data"].items()}
        for each in container["env"]:
            if "valueFrom" in each:
                field, key = re.findall(r"metadata\.(\w+)\['(.+)'\]", each["valueFrom"]["fieldRef"]["fieldPath"])[0]
                env[each["name"]] = pod["metadata"][field][key]
            else:
                env[each["name"]] = expanded(each.get("value", ""), env)
        return env

    def _publish_name(self, pod: Object, address: str) -> None:
        """Add the DNS name that the headless Service gives a pod to every host's /etc/hosts."""
        spec = pod["spec"]
        service = json.loads(self._plane.kubectl("get", "service", spec["subdomain"], "-o", "json"))["spec"]
        assert service["clusterIP"] == "None" and service["selector"].items() <= pod["metadata"]["labels"].items()
        for host in NAMES:
            with Path("/etc/netns", self._plane.net.namespace(host), "hosts").open("a") as hosts:
                hosts.write(f"{address} {spec['hostname']}.{spec['subdomain']}\n")

    def _report_end(self, pod: RunningPod) -> None:
        ended = {"exitCode": pod.status, "finishedAt": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
        container = {"name": "workers", "image": "", "imageID": "", "ready": False, "restartCount": 0}
        status = {
            "phase": "Failed" if pod.status else "Succeeded",
            "containerStatuses": [{**container, "state": {"terminated": ended}}],
            "conditions": [{"type": "DisruptionTarget", "status": "True"}] if pod.evicted else [],
        }
        self._set_status(pod, status)

    def _set_status(self, pod: RunningPod, status: Object) -> None:
        patch = json.dumps({"status": status})
        self._plane.kubectl("patch", "pod", pod.name, "--subresource=status", "--type=merge", "-p", patch)
