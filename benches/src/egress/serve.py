# Benchmark server. A request is `d` or `u` and an eight-byte length. For `d` it sends that many
# bytes; for `u` it reads that many and replies with one byte. Empty connections are closed.
# argv: address, port.
import socket
import sys
import threading


def serve(stream):
    with stream:
        head = stream.recv(9, socket.MSG_WAITALL)
        if len(head) < 9:
            return
        left = int.from_bytes(head[1:], "big")
        block = bytearray(1 << 18)
        if head[:1] == b"d":
            while left:
                stream.sendall(memoryview(block)[: min(left, len(block))])
                left -= min(left, len(block))
            return
        while left:
            left -= stream.recv_into(block)
        stream.sendall(b".")


listener = socket.create_server((sys.argv[1], int(sys.argv[2])), backlog=256)
print("ready", flush=True)
while True:
    threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()
