#!/bin/sh
# Runs a pytest project, an npm workspace with a dev server and a cargo project in real microVMs,
# without any Towline configuration. Their dependencies are installed first; the rest runs offline.
#
#   tests/system/projects/run.sh FOLDER_OF_THE_BINARIES
set -eu
bin=$(cd "$1" && pwd)
here=$(cd "$(dirname "$0")" && pwd)
for tool in git curl python3 npm cargo; do
  command -v "$tool" >/dev/null || { echo "error: \`$tool\` is missing" >&2; exit 1; }
done
work=$(mktemp -d "${TMPDIR:-/tmp}/tow-projects.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Creates the repository $1 with the files on standard input, each after a line `--- PATH`.
project() {
  echo "== installing the $1 project's dependencies"
  git init -q "$work/$1"
  cd "$work/$1"
  while IFS= read -r line; do
    case $line in
      "--- "*) file=${line#--- }; mkdir -p "$(dirname "$file")" ;;
      *) printf '%s\n' "$line" >>"$file" ;;
    esac
  done
}

project python <<'END'
--- .gitignore
.venv/
__pycache__/
--- test_project.py
import platform, ssl, certifi

def test_certificates_load():
    assert ssl.create_default_context(cafile=certifi.where()).get_ca_certs()

def test_result_is_written():
    with open("kernel.txt", "w") as file:
        file.write(platform.release())
END
python3 -m venv .venv
.venv/bin/pip install --quiet pytest==8.3.4 certifi==2024.12.14
.venv/bin/pip download --quiet --dest "$work/wheels" six==1.17.0

project node <<'END'
--- .gitignore
node_modules/
--- package.json
{ "private": true, "workspaces": ["packages/*"], "scripts": { "dev": "npm run dev -w web" } }
--- packages/greeting/package.json
{ "name": "greeting", "version": "1.0.0", "type": "module", "main": "index.js" }
--- packages/greeting/index.js
export default "hello from the workspace";
--- packages/web/package.json
{
  "name": "web", "version": "1.0.0", "type": "module", "scripts": { "dev": "vite" },
  "dependencies": { "greeting": "1.0.0", "ms": "2.1.3" }, "devDependencies": { "vite": "5.4.11" }
}
--- packages/web/index.html
<script type="module" src="/main.js"></script>
--- packages/web/main.js
import greeting from "greeting";
import ms from "ms";
document.title = `${greeting} ${ms(1000)}`;
END
npm install --silent --no-audit --no-fund

project rust <<'END'
--- .gitignore
/target
--- Cargo.toml
[package]
name = "project"
version = "0.1.0"
edition = "2021"

[dependencies]
itoa = "=1.0.14"
--- src/lib.rs
#[test]
fn formats() {
    assert_eq!(itoa::Buffer::new().format(42), "42");
}
END
cargo fetch --quiet

cd "$work"
"$bin/towline-node-agent" prepare
"$here/../../setup/offline.sh" "$here/check.sh" "$bin" "$work"
