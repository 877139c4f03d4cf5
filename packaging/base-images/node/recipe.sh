# Node.js, but without npm.
packages="nodejs"
# Debian's Node.js loads some built-in modules from /usr/share/nodejs.
keep="/usr/bin/node /usr/share/nodejs /usr/bin/env"
test="node /tmp/test/test.js"
cmd='["node"]'
