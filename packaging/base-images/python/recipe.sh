# Python with its standard library, in the layout of the official image.
#
# Debian's python3-pip is left out. pip would count its dependencies, such as `packaging`, as
# installed, although the runtime image lacks them.
packages="python3 python3-venv python3-dev media-types"
settings='"Cmd":["python3"]'
test="python /tmp/test/test.py"
library=/usr/local/lib/python3.13

after_packages() {
  # Debian's Python has its own directory names, except in a virtual environment. With /usr/local as
  # one, pip uses the usual paths, also for `--prefix` and `--user`.
  rm -rf "$library"
  python3 -m venv --system-site-packages /usr/local
  find /usr/local/bin -iname 'activate*' -delete
  rm -rf /usr/local/.gitignore /usr/local/lib64 /usr/local/include/python3.13
  echo "This directory holds the packages that pip installs." >"$library/site-packages/README.txt"

  # Tools such as `uv pip install --system` choose /usr/bin/python3. Their packages go to the same place.
  ln -s site-packages "$library/dist-packages"
  rm /usr/lib/python3.13/EXTERNALLY-MANAGED
  cp "$recipe/sitecustomize.py" /etc/python3.13/sitecustomize.py
  python3 -m py_compile /usr/lib/python3.13/sitecustomize.py

  variables="PYTHON_VERSION=$(python3 -c 'import platform; print(platform.python_version())')"
}

select_runtime() {
  keep_glibc
  keep /usr/local/bin/python /usr/local/bin/python3 /usr/local/bin/python3.13 /usr/local/pyvenv.cfg
  keep "$library/dist-packages/README.txt" /etc/mime.types /usr/lib/ssl/cert.pem /usr/lib/ssl/openssl.cnf

  # shellcheck disable=SC2046
  keep $(find /usr/lib/python3.13 -mindepth 1 -maxdepth 1 ! -name 'config-*' ! -name ensurepip ! -name test | sort)
}
