# The part `logins` of run.sh: other ways to log in and to install, and machines that are refused.
new_machine one 10.74.0.10
host=me@192.0.2.10
version=$(tow --version | cut -d' ' -f2)

# The laptop reaches the machine only at a public address, which is translated.
ip route add 192.0.2.10 via 10.74.0.10
firewall one -t nat -A PREROUTING -d 192.0.2.10 -j DNAT --to-destination 10.74.0.10
firewall one -t raw -A PREROUTING -s 10.74.0.1 -d 10.74.0.10 -j DROP

# typed PROMPT=ANSWER... -- ARGUMENT...: runs `tow` in a terminal.
typed() { "$here/typist.py" "$@" >"$work/out" 2>"$work/err"; }

step "bad arguments and missing servers are refused before any login"
refused "expected USER@MACHINE" up --host=-v
refused "expected USER@MACHINE" down --host me@192.0.2.10:22
refused "there are no servers to install" up --host $host
mkdir "$work/old"
touch "$work/old/towline-control-plane_0.0.1-1_amd64.deb"
refused "has towline-control-plane 0.0.1, but this \`tow\` is $version" up --host $host --packages "$work/old"
for program in control-plane node-agent node-helper guest-agent-static; do
  strip -o "$work/client/bin/towline-$program" "$binaries/towline-$program"
done

step "machines that cannot be set up are refused"
refused "connecting with ssh failed" up --host ssh://me@192.0.2.10:23
mv "$work/one/usr/lib/os-release" "$work/os-release"
echo ID=fedora >"$work/one/usr/lib/os-release"
refused "not Debian or Ubuntu" up --host $host
mv "$work/os-release" "$work/one/usr/lib/os-release"
install -D "$checkout/packaging/examples/control-plane.toml" "$work/one/etc/towline/control-plane.toml"
refused "did not write its /etc/towline/control-plane.toml" up --host $host
refused "did not write its /etc/towline/control-plane.toml" down --host $host --purge
rm -r "$work/one/etc/towline"

step "ssh and sudo each ask for the password once"
password="it's a \$ecret"
echo "me:$password" | on one chpasswd
echo 'me ALL=(ALL) ALL' >"$work/one/etc/sudoers.d/me"
refused "if sudo needs a password, run this command in a terminal" up --host $host
! typed "Password for sudo=wrong" -- up --host $host || fail "a wrong password was accepted"
says "becoming root failed"
close_logins
rm "$work/one/home/me/.ssh/authorized_keys"
# The node's download of the guest kernel must fail on loopback.
echo '127.0.0.1 deb.debian.org archive.debian.org' >>"$work/one/etc/hosts"
! typed "'s password=$password" "Password for sudo=$password" -- up --host $host || fail "the node has no kernel"
says "preparing the guest kernel failed"
says "towline-kernel-$version.tar.zst"

step "the node takes a kernel that only root can read, as on Ubuntu"
tar --extract --file "$kernel" --directory "$work/one" --keep-directory-symlink boot lib
image=$(echo "$work/one"/boot/vmlinux-*)
install -m 600 "$image" "$work/one/boot/vmlinuz-${image##*/vmlinux-}"
rm "$image"
typed "Password for sudo=$password" -- up --host $host || fail "$(cat "$work/out")"
says "is reached directly"
! grep -qF "$password" "$work/out" || fail "the password was shown"
equal "$(find "$work/one/usr/lib/modules" -name vmlinuz)" ""
grep -q '^direct = "192.0.2.10:7443"' "$HOME/.config/towline/contexts/192.0.2.10/ssh.toml"

step "the uploaded programs run a sandbox behind NAT"
close_logins
busybox_image "$work/image"
tow image import "$work/image" busybox
equal "$(tow run --rm --image busybox --memory 256m --disk 1g -- echo inside </dev/null)" inside

step "with closed ports, a password is a warning, and forbidden forwarding an error"
only_ssh one
typed "'s password=$password" "Password for sudo=$password" -- up --host $host || fail "$(cat "$work/out")"
says "ssh-copy-id $host"
tow node ls | grep -q '^one .*ready'
close_logins
refused "Permission denied" node ls
install -m 644 "$work/key.pub" "$work/one/home/me/.ssh/authorized_keys"
echo 'AllowTcpForwarding no' >"$work/one/etc/ssh/sshd_config.d/test.conf"
on one systemctl restart ssh
refused "AllowTcpForwarding yes" up --host root@192.0.2.10

step "a newer installation is not downgraded"
sed -i "/^Package: towline-node\$/,/^\$/s/^Version: .*/Version: 99.0.0-1/" "$work/one/var/lib/dpkg/status"
refused "it has Towline 99.0.0" up --host root@192.0.2.10

step "purging asks first"
! typed "for good?=n" -- down --host root@192.0.2.10 --purge || fail "the answer was ignored"
on one systemctl is-active --quiet towline-node-agent
typed "for good?=y" -- down --host root@192.0.2.10 --purge || fail "$(cat "$work/out")"
equal "$(on one find /etc /usr /var /tmp -name '*tow*line*' ! -name towline-test-packages)" ""
