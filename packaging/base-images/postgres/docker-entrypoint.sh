#!/bin/bash
# Starts PostgreSQL, and first creates its database if PGDATA has none. Any other command just runs.
set -euo pipefail

# This file exists while the database is being created. A server that started after a failure would
# silently lack whatever the remaining scripts add.
unfinished=$PGDATA/initialisation-unfinished

fail() {
  echo "error: $*" >&2
  exit 1
}

# read_setting NAME DEFAULT: exports the variable, which may come from the file that NAME_FILE names.
read_setting() {
  local name=$1 file_variable=$1_FILE
  local value=${!name:-$2} file=${!file_variable:-}
  if [[ $file ]]; then
    if [[ ${!name:-} ]]; then fail "set only one of $name and $file_variable"; fi
    value=$(<"$file")
  fi
  export "$name=$value"
}

# Runs psql on the temporary server. Scripts in /docker-entrypoint-initdb.d call it by this name.
docker_process_sql() {
  PGHOST='' PGHOSTADDR='' psql -X -w --set=ON_ERROR_STOP=1 \
    --username="$POSTGRES_USER" --dbname="$POSTGRES_DB" "$@"
}

run_scripts() {
  local script
  for script in /docker-entrypoint-initdb.d/*; do
    [[ -e $script ]] || continue
    echo "running $script"
    case $script in
      *.sql) docker_process_sql --file="$script" ;;
      *.sql.gz) gzip --decompress --stdout "$script" | docker_process_sql ;;
      *.sql.xz) xz --decompress --stdout "$script" | docker_process_sql ;;
      *.sql.zst) zstd --decompress --stdout "$script" | docker_process_sql ;;
      *.sh)
        if [[ -x $script ]]; then
          "$script"
        else
          # Scripts for the official image may use unset variables.
          set +u
          # shellcheck source=/dev/null
          . "$script"
          set -u
        fi
        ;;
      *) echo "ignoring $script, which is neither SQL nor a shell script" ;;
    esac
  done
}

# initialise SERVER_OPTION...
initialise() {
  read_setting POSTGRES_PASSWORD ''
  read_setting POSTGRES_USER postgres
  read_setting POSTGRES_DB "$POSTGRES_USER"
  read_setting POSTGRES_INITDB_ARGS ''
  local method=${POSTGRES_HOST_AUTH_METHOD:-scram-sha-256}
  if [[ ! $POSTGRES_PASSWORD && $method != trust ]]; then
    fail "a new database needs POSTGRES_PASSWORD, or POSTGRES_HOST_AUTH_METHOD=trust to let everybody in"
  fi
  if [[ ! -r /docker-entrypoint-initdb.d ]]; then fail "cannot read /docker-entrypoint-initdb.d"; fi

  # POSTGRES_INITDB_ARGS has the syntax of a shell's words, as in the official image.
  local -a options
  eval "options=($POSTGRES_INITDB_ARGS)"
  if [[ ${POSTGRES_INITDB_WALDIR:-} ]]; then options+=(--waldir="$POSTGRES_INITDB_WALDIR"); fi
  initdb --username="$POSTGRES_USER" --pwfile=<(printf '%s\n' "$POSTGRES_PASSWORD") "${options[@]}"
  : >"$unfinished"
  printf '\nhost all all all %s\n' "$method" >>"$PGDATA/pg_hba.conf"

  # The temporary server has only a Unix socket, so that no client sees a half-made database.
  local -x PGPASSWORD=${PGPASSWORD:-$POSTGRES_PASSWORD}
  pg_ctl --wait --options="${*@Q} -c listen_addresses='' -p ${PGPORT:-5432}" start
  trap 'pg_ctl --wait --mode=fast stop' EXIT
  docker_process_sql --dbname=postgres --set=name="$POSTGRES_DB" <<'SQL'
SELECT format('CREATE DATABASE %I', :'name') WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = :'name') \gexec
SQL
  run_scripts
  trap - EXIT
  pg_ctl --wait --mode=fast stop

  rm "$unfinished"
  echo "PostgreSQL init process complete; ready for start up."
}

if [[ ${1:--} == -* ]]; then set -- postgres "$@"; fi
if [[ $1 != postgres ]]; then exec "$@"; fi
case ${2:-} in --help | '-?' | --version | -V | --describe-config) exec "$@" ;; esac

# PostgreSQL refuses to run as root, so root only hands over the directories.
if ((EUID == 0)); then
  for directory in "$PGDATA" ${POSTGRES_INITDB_WALDIR:+"$POSTGRES_INITDB_WALDIR"}; do
    mkdir -p "$directory"
    chown -R postgres "$directory"
  done
  HOME=/var/lib/postgresql exec setpriv --reuid=postgres --regid=postgres --init-groups "$0" "$@"
fi

if [[ -e $unfinished ]]; then
  fail "the creation of this database failed earlier: empty $PGDATA, or remove $unfinished to use it as it is"
fi
# A volume may have any mode. If it belongs to another user, PostgreSQL explains the problem.
mkdir -p "$PGDATA"
chmod 700 "$PGDATA" || true
if [[ ! -s $PGDATA/PG_VERSION ]]; then initialise "${@:2}"; fi
exec "$@"
