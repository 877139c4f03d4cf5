"""Uses the parts of the standard library that need native libraries or data files."""
import bz2
import ctypes
import datetime
import hashlib
import lzma
import socket
import sqlite3
import ssl
import sys
import sysconfig
import zlib
import zoneinfo

for codec in (bz2, lzma, zlib):
    assert codec.decompress(codec.compress(b"text")) == b"text"
assert ctypes.CDLL(None).abs(-1) == 1
assert hashlib.sha256(b"").hexdigest().startswith("e3b0")
assert socket.getaddrinfo("localhost", "https")
assert sqlite3.connect(":memory:").execute("select 1").fetchone() == (1,)
assert ssl.create_default_context().cert_store_stats()["x509_ca"] > 100
assert datetime.datetime(2020, 1, 1, tzinfo=zoneinfo.ZoneInfo("Asia/Tokyo")).utcoffset() == datetime.timedelta(hours=9)
assert sysconfig.get_path("purelib") == "/usr/local/lib/python3.13/site-packages"
assert sysconfig.get_path("purelib") in sys.path
