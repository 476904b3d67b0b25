"""--relay between unprivileged hosts behind NAT. The hosts are network namespaces, which need root.

    python bench/relay.py stream loss lora

stream   the share of a 100 Mbit/s link with a round trip of 50 ms that one stream gets
loss     the time from unplugging or killing a host to the relaunch, with and without the relay
lora     LoRA on SmolLM2-135M over 20 Mbit/s with 100 ms. A host joins, gets a replica and is killed, and the launcher
         is killed and started again. The adapter is compared with that of the same script without heturun
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from huggingface_hub import snapshot_download
from safetensors.torch import load_file

from tests.helpers.heturun_jobs import ROOT
from tests.helpers.link_delay import delayed
from tests.helpers.nat_network import HOSTS, INNER_PORT, OUTER_PORT, nat_hosts
from tests.helpers.netns import why_not
from tests.helpers.relayed_job import script_of, three_hosts

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ADAPTER = "tuned/adapter_model.safetensors"
STREAM_BYTES = 100_000_000
ROUNDS = 3
RECEIVER = f"""
from tests.helpers.local_relay import local_relay
with local_relay("w0", port={INNER_PORT}) as relay:
    relay.admit("w1")
    print(relay.tokens["w1"], flush=True)
    for _ in range({ROUNDS}):
        stream, _ = relay.services["w0"].accept()
        assert len(stream.makefile("rb").read({STREAM_BYTES})) == {STREAM_BYTES}
        stream.sendall(b".")
        stream.recv(1)
"""
SENDER = f"""
import sys, time
from tests.helpers.local_relay import KEY, Gateway, GatewayClient, wire
gateway = Gateway("w1", KEY, service_address="", serve_launcher=wire.Channel.close)
gateway.attach(*sys.argv[1:])
for _ in range({ROUNDS}):
    with GatewayClient(gateway.name).connect("w0.relay:0") as stream:
        began = time.monotonic()
        stream.sendall(bytes({STREAM_BYTES}))
        assert stream.recv(1)
        print(time.monotonic() - began)
"""


def stream(_: Path) -> None:
    with nat_hosts() as net, delayed(net, 0.025):
        net.limit("w1", "100mbit")
        receiver = net.run_in("w0", [sys.executable, "-c", RECEIVER], stdout=subprocess.PIPE, text=True, cwd=ROOT)
        token = receiver.stdout.readline().strip()
        sender = net.command("w1", [sys.executable, "-c", SENDER, f"{net.addresses['w0']}:{OUTER_PORT}", token])
        durations = subprocess.check_output(sender, cwd=ROOT, timeout=300).split()
        receiver.communicate(timeout=30)
    shares = [STREAM_BYTES * 8 / float(seconds) / 100e6 for seconds in durations]
    print(f"stream: {median(shares):.0%} of the link ({min(shares):.0%} to {max(shares):.0%})", flush=True)


def loss(folder: Path) -> None:
    for name, behind_nat in (("direct", False), ("relayed", True)):
        with three_hosts(folder, script_of("marked"), behind_nat=behind_nat) as job:
            job.spread("stages")
            for relaunch, (host, lose) in enumerate((("w1", job.net.unplug), ("w2", job.net.kill)), 1):
                job.launcher.wait_for(f"(?s)relaunch {relaunch}: .*made step")
                began = time.monotonic()
                lose(host)
                job.launcher.wait_for(f"host {host} is lost; layout")
                print(f"loss, {name}, {lose.__name__}: {time.monotonic() - began:.1f} s", flush=True)


def lora(folder: Path) -> None:
    download = snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"])
    script = str(ROOT / "bench" / "relay_lora_script.py")
    stock_run = subprocess.Popen([sys.executable, script, download], cwd=folder, stdout=subprocess.DEVNULL)
    flags = ["--microbatches", "2", "--pipeline", "1f1b", "--snapshot-every", "1s"]
    with stock_run, three_hosts(folder, [script, "model", *flags]) as job, delayed(job.net, 0.05):
        for host in HOSTS[:2]:
            shutil.copytree(download, job.net.private(host) / "model", copy_function=shutil.copyfile)
            job.net.limit(host, "20mbit")
        job.spread("replicas", "--trainer", hosts=2)
        job.step_until(rf"made step {job.step + 2}\.")
        print(f"lora: the host is killed at step {job.step}, after {job.net.carried('w1') / 1e6:.0f} MB", flush=True)
        job.net.kill("w1")
        del job.guests["w1"]
        job.launcher.wait_for("(?s)host w1 is lost; layout.*made step")

        print(f"lora: the launcher is killed at step {job.step}", flush=True)
        job.net.kill("w0")
        job.launch("--trainer")
        first_step = job.launcher.wait_for(r"made step (\d+)")[1]
        print(f"lora: the new launcher goes on with step {first_step}", flush=True)
        adapter = job.finish(ADAPTER)
    stock = load_file(folder / ADAPTER)
    difference = max((adapter[name] - stock[name]).abs().max() for name in stock)
    moved = max(stock[name].abs().max() for name in stock if "lora_B" in name)  # which starts at zero
    print(f"lora: the adapter is within {difference:.1e} of the stock class's, and has moved by up to {moved:.1e}")


SCENARIOS = {"stream": stream, "loss": loss, "lora": lora}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs="+", choices=SCENARIOS)
    options = parser.parse_args()
    obstacle = why_not()
    if obstacle is not None:
        parser.error(obstacle)
    for name in options.scenarios:
        with tempfile.TemporaryDirectory(prefix="relay-") as folder:
            SCENARIOS[name](Path(folder))


if __name__ == "__main__":
    main()
