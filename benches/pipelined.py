"""Many calls of the admin API at once, for a small part of a core."""

import socket
import time

CONNECTIONS = 352
# More than a node takes until it says that it does not know.
ANSWER_SECONDS = 6


class Lines:
    """Connections to one node. The calls of one connection are answered one after the other, and a heartbeat waits for the leader."""

    def __init__(self, admin, count=CONNECTIONS):
        host, port = admin.split(":")
        self.address, self.sockets = (host, int(port)), [None] * count

    def send(self, calls):
        """Sends all calls at once and returns their statuses; None for those that were not answered."""
        count = len(self.sockets)
        for place in range(count):
            try:
                if (some := calls[place::count]) and self.sockets[place] is None:
                    self.sockets[place] = socket.create_connection(self.address, 1)
                if some:
                    self.sockets[place].sendall(b"".join(some))
            except OSError:
                self.sockets[place] = None
        statuses, until = [None] * len(calls), time.monotonic() + ANSWER_SECONDS
        for place in range(count):
            wanted = len(calls[place::count])
            answers = self.read(place, wanted, until) if wanted and self.sockets[place] else []
            statuses[place::count] = answers + [None] * (wanted - len(answers))
        return statuses

    def read(self, place, count, until):
        statuses, rest = [], b""
        while len(statuses) < count:
            try:
                self.sockets[place].settimeout(max(0.01, until - time.monotonic()))
                piece = self.sockets[place].recv(1 << 16)
            except OSError:
                piece = b""
            if not piece:
                self.sockets[place] = None
                return statuses
            rest += piece
            while (head := rest.find(b"\r\n\r\n")) >= 0:
                lowered = rest[:head].lower()
                at = lowered.find(b"content-length:")
                length = int(lowered[at + 15 :].split(b"\r\n", 1)[0]) if at >= 0 else 0
                if len(rest) < head + 4 + length:
                    break
                statuses.append(int(rest[9:12]))
                rest = rest[head + 4 + length :]
        return statuses
