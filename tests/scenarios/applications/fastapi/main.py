"""A FastAPI application with its own user and a directory for data."""
import getpass
import sqlite3
import ssl
import zoneinfo

from fastapi import FastAPI

app = FastAPI()


@app.get("/")
def index() -> dict[str, str]:
    return {"user": getpass.getuser()}


@app.get("/deep")
def deep() -> dict[str, str]:
    assert getpass.getuser() == "web" and ssl.create_default_context().get_ca_certs()
    sqlite3.connect("/data/app.db").execute("create table if not exists visits (at)")
    return {"zone": str(zoneinfo.ZoneInfo("Asia/Tokyo")), "api": app.openapi()["openapi"]}
