"""A mock of the model APIs of Anthropic, OpenAI, Google and GitHub, and a registry for npm.

It answers every name over HTTPS at `MODELS`. A model calls the agent's shell tool once, with the
content of the file `command`, and then answers `DONE`. A request needs the key in the file `token`.
While the file `calls` exists, OpenAI's model instead calls the MCP gateway with the arguments in it.
Runs in the directory of these files. argv: the directory of the packages.
"""
import functools
import http.server
import json
import os
import re
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path
from urllib.parse import unquote

from network import MODELS

DONE = "The edit is complete."
SHELLS = ["Bash", "bash", "exec_command", "run_shell_command"]


def record(kind, **fields):
    with open("events", "ab", buffering=0) as events:
        events.write(json.dumps({"kind": kind, **fields}).encode() + b"\n")


@functools.cache
def context(name):
    def openssl(words):
        subprocess.run(["openssl", *words.split()], check=True, capture_output=True)

    openssl(f"req -new -key key.pem -subj /CN=model -addext subjectAltName=DNS:{name} -out model.csr")
    openssl("x509 -req -in model.csr -copy_extensions copy -CA ca.pem -CAkey ca.key -out model.pem")

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("model.pem", "key.pem")
    return tls


def shell_call(tools, text, result):
    """Returns the name and arguments of the call to make, unless the conversation has its result."""
    name = next((tool.get("name") for tool in tools if tool.get("name") in SHELLS), None)
    if name is None or f'"{result}"' in text:
        return None
    return name, {"command": Path("command").read_text(), "description": "Edit"}


def anthropic(request):
    call = shell_call(request.get("tools", []), json.dumps(request["messages"]), "tool_result")
    if call:
        block = {"type": "tool_use", "id": "toolu_1", "name": call[0], "input": {}}
        delta = {"type": "input_json_delta", "partial_json": json.dumps(call[1])}
    else:
        block = {"type": "text", "text": ""}
        delta = {"type": "text_delta", "text": DONE}

    usage = {"input_tokens": 1, "output_tokens": 1}
    return [
        {"type": "message_start", "message": {"id": "msg_" + os.urandom(8).hex(), "type": "message", "role": "assistant",
                                              "model": request["model"], "content": [], "usage": usage}},
        {"type": "content_block_start", "index": 0, "content_block": block},
        {"type": "content_block_delta", "index": 0, "delta": delta},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "tool_use" if call else "end_turn"}, "usage": usage},
        {"type": "message_stop"},
    ]


def gateway_call(conversation):
    """Returns the next of the calls in the file `calls`. After the last, waits until the file is removed."""
    calls = json.loads(Path("calls").read_text())
    made = sum(item.get("type") == "function_call_output" for item in conversation)
    if made < len(calls):
        return {"type": "function_call", "call_id": f"call_{made}", "namespace": "mcp__towline", "name": "exec",
                "arguments": json.dumps(calls[made])}

    while Path("calls").exists():
        time.sleep(0.1)
    return None


def responses(request):
    item = {"type": "message", "id": "msg_1", "role": "assistant", "content": [{"type": "output_text", "text": DONE}]}
    if Path("calls").exists():
        item = gateway_call(request["input"]) or item
    elif call := shell_call(request.get("tools", []), json.dumps(request["input"]), "function_call_output"):
        item = {"type": "function_call", "call_id": "call_1", "name": call[0], "arguments": json.dumps({"cmd": call[1]["command"]})}
    elif session := re.search(r"running with session ID (\d+)", json.dumps(request["input"][-1])):
        # Codex waits only some seconds for a command, and would kill it when the model is done.
        item = {"type": "function_call", "call_id": f"call_{len(request['input'])}", "name": "write_stdin",
                "arguments": json.dumps({"session_id": int(session[1]), "chars": ""})}
    return [
        {"type": "response.created", "response": {"id": "resp_1"}},
        {"type": "response.output_item.done", "item": item},
        {"type": "response.completed", "response": {"id": "resp_1", "output": [item]}},
    ]


def chat(request):
    tools = [tool.get("function", {}) for tool in request.get("tools", [])]
    call = shell_call(tools, json.dumps(request["messages"]), "tool_call_id")
    delta = {"role": "assistant", "content": DONE}
    if call:
        function = {"name": call[0], "arguments": json.dumps(call[1])}
        delta = {"role": "assistant", "tool_calls": [{"index": 0, "id": "call_1", "type": "function", "function": function}]}
    choice = {"index": 0, "delta": delta, "finish_reason": "tool_calls" if call else "stop"}
    return [{"id": "chat_1", "object": "chat.completion.chunk", "created": 1, "model": request["model"], "choices": [choice]}]


def gemini(request):
    tools = [it for tool in request.get("tools", []) for it in tool.get("functionDeclarations", [])]
    call = shell_call(tools, json.dumps(request["contents"]), "functionResponse")
    part = {"functionCall": {"name": call[0], "args": call[1]}} if call else {"text": DONE}
    return [{"candidates": [{"content": {"role": "model", "parts": [part]}, "finishReason": "STOP"}]}]


STREAMS = {"/messages": anthropic, "/responses": responses, "/chat/completions": chat, ":streamGenerateContent": gemini}
COPILOT_MODEL = {
    "id": "the-users-model", "name": "Mock", "vendor": "Mock", "version": "1", "object": "model", "model_picker_enabled": True,
    "policy": {"state": "enabled"}, "supported_endpoints": ["/chat/completions"],
    "capabilities": {"type": "chat", "family": "mock", "tokenizer": "o200k_base",
                     "supports": {"tool_calls": True, "streaming": True},
                     "limits": {"max_context_window_tokens": 200000, "max_prompt_tokens": 180000, "max_output_tokens": 9000}},
}
DOCUMENTS = {
    "/copilot_internal/user": {"login": "test", "copilot_plan": "individual", "chat_enabled": True, "is_mcp_enabled": True,
                               "endpoints": {"api": "https://api.individual.githubcopilot.com"}},
    "/user": {"login": "test", "id": 1},
    "/models": {"data": [COPILOT_MODEL]},
}


class Api(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def reply(self, status, body, kind="application/json"):
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def body(self):
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body

    def do_GET(self):
        host = self.headers["Host"]
        path = unquote(self.path.partition("?")[0])
        body = self.body()
        if host.startswith("registry."):
            record("download", path=path)
            return self.package(host, path[1:])

        headers = [self.headers.get(name, "") for name in ["Authorization", "X-Api-Key", "X-Goog-Api-Key"]]
        has_key = Path("token").read_text() in [value.split(" ")[-1] for value in headers]
        stream = next((it for ending, it in STREAMS.items() if path.endswith(ending) and body), None)
        record("model" if stream else "other", host=host, path=path, has_key=has_key, body=body.decode(errors="replace"))

        if not has_key:
            self.reply(401, {"error": {"type": "authentication_error", "message": "wrong key"}})
        elif self.headers.get("Upgrade"):
            self.reply(426, {})
        elif stream:
            text = ""
            for event in stream(json.loads(body)):
                if "type" in event:
                    text += f"event: {event['type']}\n"
                text += f"data: {json.dumps(event)}\n\n"
            self.reply(200, (text + ("data: [DONE]\n\n" if stream is chat else "")).encode(), "text/event-stream")
        else:
            self.reply(200 if path in DOCUMENTS else 404, DOCUMENTS.get(path, {}))

    do_POST = do_HEAD = do_GET

    def package(self, host, name):
        packages = Path(sys.argv[1])
        if name.endswith(".tgz"):
            return self.reply(200, (packages / Path(name).name).read_bytes(), "application/octet-stream")
        versions = {}
        for file in packages.glob("*.tgz.json"):
            if (manifest := json.loads(file.read_text()))["name"] == name:
                versions[manifest["version"]] = manifest | {"dist": {"tarball": f"https://{host}/{file.stem}"}}
        tags = {"latest": min(versions, default="")}
        self.reply(200 if versions else 404, {"name": name, "versions": versions, "dist-tags": tags})


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 64

    def server_bind(self):
        # The base class would look up the address's name.
        self.socket.bind(self.server_address)

    def finish_request(self, stream, peer):
        with self.tls.wrap_socket(stream, server_side=True) as secure:
            super().finish_request(secure, peer)


def main():
    lock = threading.Lock()

    def choose_certificate(stream, name, _):
        with lock:
            stream.context = context(name)

    server = Server((MODELS, 443), Api)
    server.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.tls.sni_callback = choose_certificate
    record("models-ready")
    server.serve_forever()


if __name__ == "__main__":
    main()
