"""Keeps packages from being listed twice, because dist-packages is a link to site-packages."""
import sys

if "/usr/local/lib/python3.13/site-packages" in sys.path:
    sys.path[:] = [path for path in sys.path if path != "/usr/local/lib/python3.13/dist-packages"]
