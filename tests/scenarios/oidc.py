"""A real OpenID Connect provider, and a browser without JavaScript that signs on with it."""
import http.cookiejar
import json
import os
import ssl
import subprocess
import unittest
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import harness
from harness import HERE, run, wait_for

# tests/setup/console.sh installs the provider here.
MODULES = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-console-tests/node_modules")
NODE = harness.NODE
GROUPS = '[{ group = "admins", project = "default", role = "operator" }, { group = "ml", project = "ml" }]'


class Provider:
    """A provider for the consoles at `urls`. Its accounts are olivia (admins), uma (ml) and nina."""

    def __init__(self, port, *urls, tls=False, claims_in_id_token=False):
        if not (MODULES / "oidc-provider").exists():
            raise unittest.SkipTest("oidc-provider is not installed: run tests/setup/console.sh")
        self.root = harness.root / f"oidc-{port}"
        self.root.mkdir()
        self.issuer = f"{'https' if tls else 'http'}://127.0.0.1:{port}"
        self.certificate = self.root / "cert.pem" if tls else None
        (self.root / "secret").write_text("towline-test-secret\n")
        env = {"CLAIMS_IN_ID_TOKEN": "1"} if claims_in_id_token else {}
        if tls:
            env |= {"TLS_CERT": str(self.certificate), "TLS_KEY": str(self.root / "key.pem")}
            run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes",
                "-subj", "/CN=provider", "-addext", "subjectAltName=IP:127.0.0.1",
                "-addext", "basicConstraints=critical,CA:FALSE", "-keyout", env["TLS_KEY"], "-out", self.certificate)
        command = [NODE, HERE / "oidc_provider.mjs", MODULES, str(port), *(f"{url}/auth/oidc/callback" for url in urls)]
        with open(self.root / "provider.log", "w") as log:
            self.process = subprocess.Popen(command, env=env, cwd=self.root, stdout=log, stderr=log)

    def until_ready(self):
        wait_for("the provider", lambda: "ready" in (self.root / "provider.log").read_text().splitlines())

    def config(self, more=""):
        """Returns the `[oidc]` table of a member, with the keys in `more`."""
        ca_file = f'ca_file = "{self.certificate}"\n' if self.certificate else ""
        return (f'[oidc]\nissuer = "{self.issuer}"\nclient_id = "towline"\ngroups = {GROUPS}\n'
                f'client_secret_file = "{self.root}/secret"\n{ca_file}{more}\n')


class Browser:
    """Keeps cookies, and follows redirects up to the console's own page."""

    class KeepRedirects(urllib.request.HTTPRedirectHandler):
        def redirect_request(self, *_):
            return None

    def __init__(self, provider):
        provider.until_ready()
        self.opener = urllib.request.build_opener(
            self.KeepRedirects, urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar()),
            urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=provider.certificate)
                                        if provider.certificate else None))

    def open(self, url, form=None, stop_at="/#"):
        """Returns the last URL, and its page unless that URL contains `stop_at`."""
        data = None if form is None else urllib.parse.urlencode(form).encode()
        while stop_at not in url:
            try:
                response = self.opener.open(url, data, timeout=harness.TIMEOUT)
            except urllib.error.HTTPError as error:
                response = error
            with response:
                if "location" not in response.headers:
                    return url, response.read().decode()
                url, data = urllib.parse.urljoin(url, response.headers["location"]), None
        return url, None

    def sign_on(self, start, account, **options):
        """Signs on with the name or the claims of an account."""
        url, page = self.open(start)
        assert page and 'name="login"' in page, (url, page)
        return self.open(url, {"login": account if isinstance(account, str) else json.dumps(account)}, **options)
