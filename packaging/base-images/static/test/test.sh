# Reads the files that a static program expects.
set -eu
busybox=/tmp/test/busybox
$busybox grep -q 'BEGIN CERTIFICATE' /etc/ssl/certs/ca-certificates.crt
$busybox grep -q TZif /usr/share/zoneinfo/Europe/Paris
$busybox grep -q "^[^:]*:[^:]*:$($busybox id -u):" /etc/passwd
: >/tmp/writable
