# A base for static programs: certificates, time zones and users, but no libc and no program.
test="/tmp/test/busybox sh /tmp/test/test.sh"
cmd='[]'
