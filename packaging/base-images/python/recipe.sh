# Python 3 with its standard library. Only the full image has pip.
packages="python3 python3-pip media-types libstdc++6"
machine=$(uname -m)-linux-gnu
keep="/usr/bin/python3 /usr/lib/python3.13 /etc/mime.types /usr/lib/ssl/cert.pem /usr/lib/locale/C.utf8"
# Wheels may link to these libraries without including them.
for library in libstdc++.so.6 libgcc_s.so.1 libpthread.so.0 libdl.so.2 librt.so.1 libutil.so.1; do
  keep="$keep /usr/lib/$machine/$library"
done
# Scripts start with `#!/usr/bin/env python3`.
keep="$keep /usr/bin/env"
test="python3 /tmp/test/test.py"
cmd='["python3"]'
