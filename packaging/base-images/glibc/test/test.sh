# Uses the parts of glibc that load modules or data files.
set -eu
PATH=/tmp/test
getent passwd nonroot
getent hosts localhost
getent services https
[ "$(TZ=Asia/Tokyo date --date=@0 +%H)" = 09 ]
[ "$(printf '\200' | iconv --from-code=CP1252)" = € ]
