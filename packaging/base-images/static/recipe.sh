# A base for static programs: certificates, time zones and users, but no libc and no program.
packages="busybox-static"
borrowed="/usr/bin/busybox"
test="/tmp/test/busybox sh /tmp/test/test.sh"
