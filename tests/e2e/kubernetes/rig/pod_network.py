"""Gives each gogate node its own network namespace, because all nodes listen on the same ports."""

import ipaddress
import subprocess
from pathlib import Path

from .network import GATEWAY_PODS
from .processes import RigError, program, run

BRIDGE = "gateways"


class PodNetwork:
    """A bridge between the cluster's network and the Pods of the nodes. A private /etc/hosts stands in for the cluster's DNS."""

    def __init__(self, directory: Path) -> None:
        block = ipaddress.ip_network(GATEWAY_PODS)
        self.unused = map(str, block.hosts())
        self.prefix_length = block.prefixlen
        self.router = next(self.unused)
        self.hosts = directory / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        # The script `run` has created a mount namespace, so the machine's own file is not affected.
        run(program("mount"), "--bind", self.hosts, "/etc/hosts")
        # Without an address of its own, a bridge takes the lowest one of its ports, so a new Pod could invalidate the ARP entries of the others.
        configure([], f"link add {BRIDGE} address 02:00:00:00:00:01 type bridge")
        configure([], f"address add {self.router}/{self.prefix_length} dev {BRIDGE}", f"link set {BRIDGE} up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def add_pod(self, dns_name: str) -> tuple[str, list[str]]:
        """Returns the address of a new Pod, and the command prefix that runs a program in its network."""
        address = next(self.unused)
        link = f"pod{address.rpartition('.')[2]}"
        # This process keeps the namespace alive. It prints a line once it has entered the namespace.
        holder = subprocess.Popen([program("unshare"), "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        if holder.stdout is None or not holder.stdout.readline():
            raise RigError(f"cannot create a network namespace for {dns_name}")
        prefix = [program("nsenter"), f"--target={holder.pid}", "--net"]
        configure([], f"link add {link} type veth peer name eth0 netns {holder.pid}", f"link set {link} master {BRIDGE} up")
        configure(prefix, "link set lo up", "link set eth0 up", f"address add {address}/{self.prefix_length} dev eth0")
        configure(prefix, f"route add default via {self.router}")
        with self.hosts.open("a") as hosts:
            hosts.write(f"{address} {dns_name}\n")
        return address, prefix


def configure(prefix: list[str], *commands: str) -> None:
    run(*prefix, program("ip"), "-batch", "-", stdin="\n".join(commands) + "\n")
