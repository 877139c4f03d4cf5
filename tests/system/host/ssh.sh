# The part `ssh` of run.sh: two machines, of which the laptop reaches only the first, and only its port 22.
bundle_packages
new_machine one 10.74.0.10
new_machine two 10.74.0.11
only_ssh one
firewall two -A INPUT -s 10.74.0.1 -j DROP
cat >>"$work/ssh_config" <<END
Host first
  HostName 10.74.0.10
  User me
  RequestTTY force
  RemoteCommand top
Host second
  HostName 10.74.0.11
  User root
  ProxyJump me@10.74.0.10
END
echo 'echo Welcome' >"$work/one/home/me/.bashrc"
on one chsh --shell /bin/bash me

step "\`up\` works through SSH, also after a kill"
kill_at "logging in to the cluster" --host first
kill_at "connecting to the node" --host first
up --host first
says "first is up as node \`one\` of context \`first\`, and is reached through SSH"

step "a build, a port and ssh work through it"
close_logins
tow image import "$compiler" compiler
build kept
tow exec --detach kept -- httpd -f -p 8000 </dev/null
tow ports kept --publish 18000:8000
has_port() { curl --fail --silent --max-time 5 --noproxy '*' http://127.0.0.1:18000/name.c | cmp - name.c; }
eventually 60 has_port
tow ssh-config --print >>"$work/ssh_config"
equal "$(ssh kept.tow echo inside </dev/null)" inside

step "a command and the daemon outlive their SSH connection"
inside kept -- sh -c 'echo >started; until [ -e resume ]; do sleep 1; done; echo resumed' >"$work/command" &
command=$!
eventually 60 test -e started
close_logins
eventually 60 has_port
touch resume
wait $command
equal "$(cat "$work/command")" resumed

step "a second machine needs the member's port"
firewall one -I INPUT -s 10.74.0.11 -p tcp --dport 7420 -j DROP
refused "open TCP port 7420 of first" up --host second
[ ! -e "$work/two/etc/towline" ] || fail "the machine was changed"
firewall one -D INPUT 1
kill_at "starting the node" --host second
up --host second
says "second is up as node \`two\` of context \`first\`, and is reached through SSH"
[ ! -e "$work/two/etc/towline/control-plane.toml" ] || fail "there is a second member"
tow node cordon one
build other
on two journalctl --unit=towline-node-agent | grep -q "vm started" || fail "the sandbox is not on the second node"

step "the daemon logs in with the SSH agent of the latest command"
mv "$work/key" "$work/agent-key"
close_logins
# shellcheck disable=SC2016
equal "$(ssh-agent sh -c 'ssh-add -q "$1" && tow exec other -- echo reached' - "$work/agent-key" </dev/null)" reached
mv "$work/agent-key" "$work/key"

step "a second laptop reaches that node from the first machine"
laptop two
refused "second belongs to another cluster" up --host second
up --host first
says "tow node uncordon one"
equal "$(inside other -- echo reached)" reached
laptop one

step "a purged node leaves the cluster"
tow rm --force other
tow down --host second --purge </dev/null
equal "$(tow node ls --json | wc -l)" 1
equal "$(inside kept -- echo still)" still
