"""A Flask application that starts a program and loads a library of the distribution."""
import ctypes
import ssl
import subprocess
import zoneinfo

from flask import Flask, render_template

app = Flask(__name__)


@app.get("/")
@app.get("/health")
def index() -> str:
    return render_template("index.html")


@app.get("/deep")
def deep() -> str:
    assert ssl.create_default_context().get_ca_certs()
    ctypes.CDLL("libyaml-0.so.2")
    subprocess.run(["jq", "-n", '"a" | test("a")'], check=True)
    return render_template("about.html", zone=zoneinfo.ZoneInfo("Asia/Tokyo"))
