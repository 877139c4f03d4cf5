# Debian's PostgreSQL, with the user, the variables and the start-up of the official image.
#
# The runtime image has a shell, because initdb and pg_ctl start the server through /bin/sh.
packages="postgresql-17 xz-utils zstd"
programs=/usr/lib/postgresql/17/bin data=/var/lib/postgresql/data
settings='"Entrypoint":["docker-entrypoint.sh"],"Cmd":["postgres"],"StopSignal":"SIGINT"'
settings=$settings',"ExposedPorts":{"5432/tcp":{}},"Volumes":{"'$data'":{}}'
image_path=$image_path:$programs
language=en_US.utf8
user=999:999
test="bash /tmp/test/test.sh"

before_packages() {
  add_user postgres 999 /var/lib/postgresql /bin/bash
  mkdir -p /etc/postgresql-common /usr/share/man/man1 /usr/share/man/man7
  echo "create_main_cluster = false" >/etc/postgresql-common/createcluster.conf
}

after_packages() {
  variables="PG_MAJOR=17 PG_VERSION=$(dpkg-query --show --showformat='${Version}' postgresql-17) PGDATA=$data"
  localedef --no-archive --inputfile=en_US --charmap=UTF-8 en_US.UTF-8
  sed -i "s/^#listen_addresses = 'localhost'/listen_addresses = '*'/" /usr/share/postgresql/17/postgresql.conf.sample

  install -m 755 "$recipe/docker-entrypoint.sh" /usr/local/bin
  install -d /docker-entrypoint-initdb.d
  install -d -o postgres -g postgres -m 700 $data
  install -d -o postgres -g postgres -m 3777 /run/postgresql

  # Debian has generated a key, which everybody with the image would share.
  find /etc/ssl \( -name '*snakeoil*' -o -lname '*snakeoil*' \) -delete
}

select_runtime() {
  keep_glibc
  # The JIT compiler is left out, because LLVM is larger than all the rest.
  # shellcheck disable=SC2046
  keep $(files_of postgresql-17 postgresql-client-17 | grep -Ev 'llvmjit|/bitcode/|/pgxs/|/man/')
  keep /usr/local/bin/docker-entrypoint.sh /docker-entrypoint-initdb.d /var/run/postgresql
  keep /usr/lib/locale/en_US.utf8 /usr/lib/ssl/cert.pem /usr/lib/ssl/openssl.cnf
  for program in sh bash cat chmod chown cp grep gzip locale mkdir rm sed setpriv sleep test xz zstd; do
    keep "/bin/$program"
  done
}
