"""Sends exact bytes from inside a sandbox, and prints the reply and any error.

Standard input is a JSON object: `host`, `port` and `send`, in which `$TOKEN` stands for that
variable, and optionally `udp`, `tls` with `sni`, and `then`, a list of [awaited text, bytes to send].
"""
import json
import os
import socket
import ssl
import sys

spec = json.load(sys.stdin)
reply = b""


def send(text):
    stream.sendall(text.replace("$TOKEN", os.environ.get("TOKEN", "")).encode("latin-1"))


def receive(awaited=None):
    global reply
    while not (awaited and awaited.encode() in reply) and (data := stream.recv(65536)):
        reply += data


try:
    stream = socket.socket(type=socket.SOCK_DGRAM if spec.get("udp") else socket.SOCK_STREAM)
    stream.settimeout(spec.get("timeout", 30))
    stream.connect((spec["host"], spec["port"]))
    if spec.get("tls"):
        context = ssl.create_default_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        stream = context.wrap_socket(stream, server_hostname=spec.get("sni", spec["host"]))

    send(spec["send"])
    for awaited, text in spec.get("then", []):
        receive(awaited)
        if text:
            send(text)

    # Read to the end, unless the last step only awaited a text.
    if "then" not in spec or spec["then"][-1][1]:
        receive()
except OSError as error:
    reply += f"[{error!r}]".encode()
print(reply.decode("latin-1"))
