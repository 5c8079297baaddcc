"""The network between the nodes of a `cluster.Cluster`, from which one can be cut off."""

import os
import pathlib
import socket
import threading


class Links:
    """A relay before each node's peer port, which can hold back all that goes from and to one node, as if packets were lost."""

    def __init__(self):
        self.nodes, self.cut_off, self.changed = {}, None, threading.Condition()

    def front(self, peer):
        server = socket.create_server(("127.0.0.1", 0))
        address = "{}:{}".format(*server.getsockname())
        threading.Thread(target=self.accept, args=(server, peer), daemon=True).start()
        return address

    def accept(self, server, peer):
        while True:
            dialler = server.accept()[0]
            threading.Thread(target=self.relay, args=(dialler, peer), daemon=True).start()

    def relay(self, dialler, peer):
        """Connections that break are the nodes' business."""
        host, port = peer.split(":")
        try:
            ends = {peer, self.peer_of(dialler)}
            self.pass_on(ends)
            server = socket.create_connection((host, int(port)))
        except OSError:
            return dialler.close()
        for source, sink in ((dialler, server), (server, dialler)):
            threading.Thread(target=self.pump, args=(source, sink, ends), daemon=True).start()

    def pump(self, source, sink, ends):
        try:
            while data := source.recv(1 << 16):
                self.pass_on(ends)
                sink.sendall(data)
        except OSError:
            pass
        for end in (source, sink):
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def pass_on(self, ends):
        """Waits while one of the ends is cut off."""
        with self.changed:
            self.changed.wait_for(lambda: self.cut_off not in ends)

    def peer_of(self, dialler):
        """The peer address of the node that has the other end of this connection; proc(5)."""
        ports = [f":{end[1]:04X}" for end in (dialler.getpeername(), dialler.getsockname())]
        lines = map(str.split, pathlib.Path("/proc/net/tcp").read_text().splitlines()[1:])
        inode = next(line[9] for line in lines if [line[1][8:], line[2][8:]] == ports)
        for node in [node for node in self.nodes if node.process.poll() is None]:
            for file in pathlib.Path(f"/proc/{node.process.pid}/fd").iterdir():
                try:
                    if os.readlink(file) == f"socket:[{inode}]":
                        return node.environment["GOGATE_PEER_LISTEN"]
                except OSError:
                    pass
        raise ConnectionError("nobody has it any more")

    def cut(self, node):
        with self.changed:
            self.cut_off = node.environment["GOGATE_PEER_LISTEN"]

    def heal(self):
        with self.changed:
            self.cut_off = None
            self.changed.notify_all()
