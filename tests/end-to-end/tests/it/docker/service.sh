#!/bin/sh
# A server with one worker. Both record the signal that stops them.
log=/run/service/log
(
  trap 'echo "worker: TERM" >>$log; exit' TERM
  trap 'echo "worker: USR1" >>$log; exit' USR1
  touch /run/service/ready
  while :; do sleep 1000 & wait; done
) &
trap 'echo "server: TERM" >>$log; exit' TERM
trap 'echo "server: USR1" >>$log; exit' USR1
wait
