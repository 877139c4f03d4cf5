"""A provider that sends exactly the claims that a test gives it, to imitate those of other vendors."""
import base64
import http.server
import json
import threading
import time
import urllib.parse

import harness
from harness import run
from network import unique


def encode(content):
    content = content if isinstance(content, bytes) else json.dumps(content).encode()
    return base64.urlsafe_b64encode(content).decode().rstrip("=")


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        parameters = dict(urllib.parse.parse_qsl(query or body))
        answer = getattr(self.server, path.rsplit("/", 1)[-1].replace("-", "_"))(parameters)
        is_redirect = isinstance(answer, str)
        self.send_response(302 if is_redirect else 200)
        self.send_header(*(("Location", answer) if is_redirect else ("Content-Type", "application/json")))
        self.end_headers()
        self.wfile.write(b"" if is_redirect else json.dumps(answer).encode())

    do_POST = do_GET


class MockProvider(http.server.ThreadingHTTPServer):
    """Signs everybody on with the claims in `id_token` and `user_info`. Each endpoint is a method."""

    certificate = None

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.issuer = f"http://127.0.0.1:{self.server_port}"
        self.key = harness.root / f"{unique()}.key"
        self.id_token = {}
        self.user_info = {}
        self.request = {}

        run("openssl", "genrsa", "-out", self.key, 2048)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def until_ready(self):
        """Returns at once, because the constructor has bound the port."""

    def openid_configuration(self, _):
        endpoints = {f"{name}_endpoint": f"{self.issuer}/{name}" for name in ["authorization", "token", "userinfo"]}
        return endpoints | {
            "issuer": self.issuer, "jwks_uri": f"{self.issuer}/keys", "response_types_supported": ["code"],
            "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": ["RS256"]}

    def keys(self, _):
        modulus = run("openssl", "rsa", "-in", self.key, "-noout", "-modulus").out.removeprefix("Modulus=")
        return {"keys": [{"kty": "RSA", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}]}

    def authorization(self, request):
        self.request = request
        return f"{request['redirect_uri']}?code=code&state={request['state']}"

    def token(self, _):
        now = int(time.time())
        claims = {"iss": self.issuer, "aud": self.request["client_id"], "iat": now, "exp": now + 3600,
                  "nonce": self.request["nonce"]} | self.id_token
        signed = f"{encode({'alg': 'RS256'})}.{encode(claims)}"
        signature = run("openssl", "dgst", "-sha256", "-sign", self.key, input=signed).stdout
        return {"access_token": "opaque", "token_type": "Bearer", "id_token": f"{signed}.{encode(signature)}"}

    def userinfo(self, _):
        return {"sub": self.id_token["sub"]} | self.user_info
