# Node.js in the layout of the official image. Debian's release is no longer supported, so the newest
# one of this series comes from the npm registry, like npm and Yarn.
node_series=24 npm_series=11 yarn_series=1
# Only the build needs jq.
packages="jq libatomic1"
settings='"Cmd":["node"]'
user=1000:1000
test="node /tmp/test/test.js"
registry=${NPM_REGISTRY:-https://registry.npmjs.org}

# fetch PACKAGE SERIES DIRECTORY: unpacks the newest release with this major version, and sets `version`.
fetch() {
  install -d -o _apt "$work/$1"
  /usr/lib/apt/apt-helper download-file "${registry%/}/$1" "$work/$1/index.json"
  release=$(jq -r --arg series "$2" '
    [.versions[] | select(.version | test("^\($series)[.][0-9]+[.][0-9]+$"))]
    | max_by(.version | split(".") | map(tonumber)) // empty
    | "\(.version) \(.dist.integrity)"' "$work/$1/index.json")
  case $release in
    *" sha512-"*) version=${release%% *} ;;
    *) fail "the npm registry has no $1 $2 with a SHA-512 checksum" ;;
  esac

  checksum=$(echo "${release#* sha512-}" | base64 --decode | od -An -v -tx1 | tr -d ' \n')
  /usr/lib/apt/apt-helper download-file "${registry%/}/$1/-/$1-$version.tgz" "$work/$1/package.tgz" "SHA512:$checksum"
  mkdir -p "$3"
  tar --extract --gzip --file="$work/$1/package.tgz" --directory="$3" --strip-components=1 \
    --no-same-owner --no-same-permissions
}

before_packages() {
  add_user node 1000 /home/node /bin/bash
}

after_packages() {
  fetch "node-linux-$(uname -m | sed 's/x86_64/x64/; s/aarch64/arm64/')" $node_series "$work/files"
  variables="NODE_VERSION=$version"
  install -m 755 "$work/files/bin/node" /usr/local/bin/node
  install -D -m 644 "$work/files/LICENSE" /usr/local/share/doc/node/LICENSE
  cp -R "$work/files/include" /usr/local
  ln -s node /usr/local/bin/nodejs

  fetch npm $npm_series /usr/local/lib/node_modules/npm
  fetch yarn $yarn_series /usr/local/lib/node_modules/yarn
  for link in npm=npm/bin/npm-cli.js npx=npm/bin/npx-cli.js yarn=yarn/bin/yarn.js yarnpkg=yarn/bin/yarn.js; do
    ln -s "../lib/node_modules/${link#*=}" "/usr/local/bin/${link%=*}"
    chmod +x "/usr/local/bin/${link%=*}"
  done
  apt-get purge --autoremove jq
}

select_runtime() {
  keep_glibc
  keep /usr/local/bin/nodejs /usr/local/share/doc/node/LICENSE
}
