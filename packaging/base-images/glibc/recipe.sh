# A base for programs that link to glibc, libgcc or libstdc++.
borrowed="/usr/bin/dash /usr/bin/date /usr/bin/getent /usr/bin/iconv"
test="/tmp/test/dash /tmp/test/test.sh"

select_runtime() {
  keep_glibc
  keep "/usr/lib/$(uname -m)-linux-gnu/gconv"
}
