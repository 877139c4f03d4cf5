# Creates a database, and uses the parts that need modules, locales or time zones.
set -eu
export PGDATA=/tmp/data POSTGRES_HOST_AUTH_METHOD=trust POSTGRES_INITDB_ARGS=--no-sync
docker-entrypoint.sh postgres &
until pg_isready --quiet --host=localhost; do
  kill -0 $!
  sleep 0.2
done

psql --host=localhost --username=postgres --set=ON_ERROR_STOP=1 <<'SQL'
CREATE EXTENSION pgcrypto;
DO $$ BEGIN
  ASSERT length(digest('', 'sha256')) = 32;
  ASSERT 'a' < 'B' AND 'a' < 'B' COLLATE "de-x-icu";
  ASSERT extract(hour FROM to_timestamp(0) AT TIME ZONE 'Asia/Tokyo') = 9;
  ASSERT to_tsvector('english', 'running') @@ 'run';
END $$;
SQL
kill $!
wait $!
