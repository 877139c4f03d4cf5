"""The programs of tests/setup/supply-chain.sh, and Grype databases of invented advisories."""
import contextlib
import dataclasses
import datetime
import json
import os
import sqlite3
import tarfile
import tempfile
import unittest
from pathlib import Path

import harness

TOOLS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-supply-chain/bin")

# The tables of Grype's schema 6 that a match reads. `grype db import` adds the others.
SCHEMA = """
create table db_metadata (build_timestamp datetime not null, model integer not null,
  revision integer not null, addition integer not null);
create table blobs (id integer primary key, value text not null);
create table providers (id text primary key, version text, processor text, date_captured datetime, input_digest text);
create table packages (id integer primary key, ecosystem text, name text);
create table operating_systems (id integer primary key, name text, release_id text, major_version text,
  minor_version text, label_version text, codename text, channel text);
create table vulnerability_handles (id integer primary key, name text not null, status text not null,
  provider_id text not null, blob_id integer);
create table affected_package_handles (id integer primary key, vulnerability_id integer not null,
  operating_system_id integer, package_id integer, blob_id integer);
create table cpes (id integer primary key, part text not null, vendor text, product text not null, edition text,
  language text, software_edition text, target_hardware text, target_software text, other text);
create table affected_cpe_handles (id integer primary key, vulnerability_id integer not null, cpe_id integer,
  blob_id integer);
create table known_exploited_vulnerability_handles (id integer primary key, cve text not null, blob_id integer);
insert into providers (id, version) values ('invented', '1'), ('nvd', '1');
insert into operating_systems values (1, 'debian', 'debian', '12', '', '', 'bookworm', '');
"""


@dataclasses.dataclass
class Advisory:
    """A flaw in all versions of a package below `fixed`, or in all if there is no fix.

    The ecosystem is `deb` for Debian 12, `python`, `npm` or `go-module`. With `cpe`, the package is
    `VENDOR:PRODUCT`. `exploited` puts the first alias, which must be a CVE, into CISA's catalogue.
    """
    id: str
    package: str
    fixed: str = ""
    severity: str = "critical"
    ecosystem: str = "deb"
    description: str = "An invented flaw."
    aliases: tuple = ()
    fix_date: str = ""
    exploited: bool = False


def tool(name):
    """Returns the path of `syft`, `grype`, `cosign` or `oras`, or skips the test."""
    if not (TOOLS / name).exists():
        raise unittest.SkipTest("tests/setup/supply-chain.sh has not been run")
    return (TOOLS / name).resolve()


def install(cache):
    """Makes Syft and Grype available to the node with this cache directory, and returns their folder."""
    programs = {name: tool(name) for name in ["syft", "grype"]}
    folder = cache / "tools"
    # A test's cache links to the entries of the user's.
    if folder.is_symlink():
        folder.unlink()
    (folder / "bin").mkdir(parents=True, exist_ok=True)
    for name, program in programs.items():
        (folder / "bin" / name).unlink(missing_ok=True)
        (folder / "bin" / name).symlink_to(program)
    return folder / "bin"


def debian(packages):
    """Returns the files by which an image is Debian 12 with these versions of packages."""
    status = "".join(f"Package: {name}\nStatus: install ok installed\nArchitecture: amd64\nVersion: {version}\n"
                     "Maintainer: Example <packages@debian.example>\nDescription: an invented package\n\n"
                     for name, version in packages.items())
    release = 'ID=debian\nNAME="Debian GNU/Linux"\nVERSION_ID="12"\nVERSION_CODENAME=bookworm\n'
    return {"/etc/os-release": release, "/var/lib/dpkg/status": status}


def database(advisories, age_days=0.0, addition=4, damage=""):
    """Returns the archive of a database of schema 6.1.`addition` that was built `age_days` ago.

    `damage` has SQL statements that run at the end.
    """
    folder = Path(tempfile.mkdtemp(prefix="database-", dir=harness.root))
    built = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=age_days)
    packages = {}
    with contextlib.closing(sqlite3.connect(folder / "vulnerability.db")) as db, db:
        def insert(table, *values):
            return db.execute(f"insert into {table} values (null{', ?' * len(values)})", values).lastrowid

        db.executescript(SCHEMA)
        db.execute("insert into db_metadata values (?, 6, 1, ?)", [built.isoformat(" ", "seconds"), addition])
        for it in advisories:
            about = {"id": it.id, "description": it.description, "aliases": list(it.aliases),
                     "refs": [{"url": f"https://advisories.example/{it.id}"}],
                     "severities": [{"scheme": "CHMLN", "value": it.severity, "rank": 1}]}
            provider = "nvd" if it.ecosystem == "cpe" else "invented"
            flaw = insert("vulnerability_handles", it.id, "active", provider, insert("blobs", json.dumps(about)))
            if (it.ecosystem, it.package) not in packages:
                packages[it.ecosystem, it.package] = insert("packages", it.ecosystem, it.package)
            versions = {"type": {"deb": "dpkg", "npm": "semver", "go-module": "go", "cpe": ""}.get(it.ecosystem, it.ecosystem),
                        "constraint": f"< {it.fixed}" if it.fixed else ""}
            fix = {"version": it.fixed, "state": "fixed" if it.fixed else "not-fixed"}
            if it.fix_date:
                fix["detail"] = {"available": {"date": it.fix_date, "kind": "advisory"}}
            if it.exploited:
                entry = json.dumps({"cve": it.aliases[0], "date_added": "2021-11-03T00:00:00Z"})
                insert("known_exploited_vulnerability_handles", it.aliases[0], insert("blobs", entry))
            affected = json.dumps({"cves": list(it.aliases), "ranges": [{"version": versions, "fix": fix}]})
            if it.ecosystem == "cpe":
                cpe = insert("cpes", "a", *it.package.split(":"), *[""] * 6)
                insert("affected_cpe_handles", flaw, cpe, insert("blobs", affected))
                continue
            insert("affected_package_handles", flaw, 1 if it.ecosystem == "deb" else None,
                   packages[it.ecosystem, it.package], insert("blobs", affected))
        db.executescript(damage)
    with tarfile.open(folder / "database.tar.gz", "w:gz") as archive:
        archive.add(folder / "vulnerability.db", "vulnerability.db")
    return folder / "database.tar.gz"
