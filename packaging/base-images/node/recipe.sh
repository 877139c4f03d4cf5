# The Node.js project's own build, in the layout of the official image. Debian's release is no longer
# supported.
packages="libatomic1"
settings='"Cmd":["node"]'
user=1000:1000
test="node /tmp/test/test.js"
node_mirror=${NODE_MIRROR:-https://nodejs.org/dist}
node_release=${NODE_RELEASE:-latest-v26.x}
# The official image has this last release of Yarn 1.
npm_registry=${NPM_REGISTRY:-https://registry.npmjs.org}
yarn_archive=yarn/-/yarn-1.22.22.tgz
yarn_checksum=a6b2f7906b721bba3d67d4aff083df04dad64c399707841b7acf00f6b133b7ac24255f2652fa22ae3534329dc6180534e98d17432037ff6fd140556e2bb3137e

before_packages() {
  add_user node 1000 /home/node /bin/bash
}

after_packages() {
  downloads=$work/node
  install -d -o _apt "$downloads"
  /usr/lib/apt/apt-helper download-file "${node_mirror%/}/$node_release/SHASUMS256.txt" "$downloads/checksums"

  # The list of checksums also tells which version is the newest.
  platform=linux-$(uname -m | sed 's/x86_64/x64/; s/aarch64/arm64/')
  line=$(grep -Ex -m 1 "[0-9a-f]{64}  node-v[0-9.]+-${platform}[.]tar[.]xz" "$downloads/checksums") ||
    fail "the checksums of Node.js $node_release name no archive for $platform"
  archive=${line##* }
  version=${archive#node-v} && version=${version%%-*}
  variables="NODE_VERSION=$version"

  /usr/lib/apt/apt-helper download-file "${node_mirror%/}/v$version/$archive" "$downloads/$archive" "SHA256:${line%% *}"
  # The system has no xz, but apt can decompress it.
  /usr/lib/apt/apt-helper cat-file "$downloads/$archive" >"$downloads/node.tar"
  tar --extract --file="$downloads/node.tar" --directory=/usr/local --strip-components=1 \
    --no-same-owner --no-same-permissions
  ln -s node /usr/local/bin/nodejs

  /usr/lib/apt/apt-helper download-file "${npm_registry%/}/$yarn_archive" "$downloads/yarn.tgz" "SHA512:$yarn_checksum"
  mkdir /opt/yarn
  tar --extract --gzip --file="$downloads/yarn.tgz" --directory=/opt/yarn --strip-components=1 \
    --no-same-owner --no-same-permissions
  chmod +x /opt/yarn/bin/yarn.js
  ln -s /opt/yarn/bin/yarn.js /usr/local/bin/yarn
  ln -s /opt/yarn/bin/yarn.js /usr/local/bin/yarnpkg
}

select_runtime() {
  keep_glibc
  keep /usr/local/bin/nodejs /usr/local/LICENSE
}
