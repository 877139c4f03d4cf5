"""A Flask application that needs what its entrypoint script prepares."""
import decimal
import zoneinfo
from pathlib import Path

from flask import Flask

app = Flask(__name__)


@app.get("/")
def index() -> str:
    return "started" if Path("/tmp/site/started").read_text() else "empty"


@app.get("/deep")
def deep() -> str:
    return f"{zoneinfo.ZoneInfo('Asia/Tokyo')} {decimal.Decimal(1) / 8}"
