# Sourced in the emulated machine: the parts of the test. Each starts and ends with no sandbox, and
# with the card on the host's driver.
# shellcheck disable=SC2086,SC2154

part_doctor() {
  report=$(as_user towline-node-agent --config $data/node-agent.toml doctor || true)
  echo "$report" | sed 's/^/   | /'
  expect '^ok +.*(iommu|IOMMU)' "$report"
  expect "^ok +.*$card" "$report"
  expect '^ok +locked memory' "$report"
  expect "$spare is mounted at /mnt" "$report"
  expect "$shared shares IOMMU group" "$report"
}

# The card is read by DMA, and is reset on its way back to the host. Its driver is told not to wait for
# NVLink, and under QEMU it is behind a root port.
part_checksum() {
  : > /run/helper.log
  write_stand_in_driver
  seen=$(tow run --quiet --rm $shape --gpus 1 -u root -- \
    sh -ec "$read_card; readlink -f /sys/class/nvme/nvme0; dmesg | grep parameter")
  rm $driver_disk
  echo "$seen" | sed 's/^/   | /'
  expect "^$(cat /opt/vfio/checksum)" "$seen"
  expect "unknown parameter 'NVreg_NvLinkDisable'" "$seen"
  [ -n "${TOWLINE_CLOUD_HYPERVISOR:-}" ] || expect '/0000:00:01.0/0000:01:00.0/nvme/' "$seen"
  nothing_leaked
  steps=$(grep -o 'device [a-z]*' /run/helper.log | cut -d ' ' -f 2 | xargs)
  expect '^claimed unbound bound reset restored$' "$steps"
}

# One sandbox holds the card while others ask for it, and while the node's processes are killed.
part_holding() {
  tow create --quiet $shape --name first --gpus 1
  expect vfio-pci "$(driver_of $card)"
  expect "^$card\$" "$(field first 'gpu_devices[].id')"
  expect "^${TOWLINE_CLOUD_HYPERVISOR:+cloud-hypervisor}" "$(field first driver)"
  reads_card first
  vmm=$(vmms)
  # The VMM is unprivileged, sees only its group, and may lock only as much memory as it may use.
  group=$(basename "$(readlink $pci/$card/iommu_group)")
  expect "^$group vfio\$" "$(ls "/proc/$vmm/root/dev/vfio" | xargs)"
  expect '^Uid:.[0-9]{10}' "$(cat "/proc/$vmm/status")"
  expect '^Max locked memory +[0-9]{9,10} ' "$(cat "/proc/$vmm/limits")"

  refused 'no node has a GPU free' tow create --quiet $shape --name second --gpus 1
  refused 'A100.*H100' tow create --quiet $shape --name second --gpus A100
  refused 'only 1 matching GPU' tow create --quiet $shape --name second --gpus 4
  refused 'GPUs cannot be forked' tow fork --no-sync first

  end "$(node_agent)"
  await reads_card_quietly first
  start_helper
  end "$(node_agent)"
  await reads_card_quietly first
  [ "$(vmms)" = "$vmm" ] || fail "the VMM $vmm was replaced by $(vmms)"
  expect vfio-pci "$(driver_of $card)"

  # The card passes to the queued sandbox when the first one's VMM dies.
  : > /run/helper.log
  tow create --quiet $shape --name second --gpus 1 --wait 15m &
  queued=$!
  refused 'no node has a GPU free' tow create --quiet $shape --name third --gpus 1
  ! has_ended $queued || fail "the second sandbox was not queued"
  end "$vmm"
  wait $queued || fail "the queued sandbox did not start"
  expect 'device reset.*device bound' "$(xargs < /run/helper.log)"
  reads_card second
  tow rm --quiet --force first second
  nothing_leaked
}

# The helper or the node agent dies at each step of a bind. The helper alone gives the card back.
part_kills_in_bind() {
  for point in "device claimed" "device unbound" "device bound"; do
    for victim in helper "node agent"; do
      echo "   the $victim, at $point"
      start_helper "$point"
      tow create --quiet $shape --name victim --gpus 1 --no-wait
      await helper_has_stopped
      agent=$(node_agent)
      if [ "$victim" = helper ]; then
        paused=$agent
        kill -STOP "$paused"
        start_helper
      else
        paused=$(parent_of "$agent")
        kill -STOP "$paused"
        end "$agent"
        : > /run/helper.log
        kill -CONT "$(cat /run/helper.pid)"
        await grep -q 'device restored' /run/helper.log
        start_helper
      fi
      await is_with_host $card
      kill -CONT "$paused"
      tow rm --quiet --force victim
      nothing_leaked
    done
  done
}

# The VMM, the helper or the node agent dies while the guest boots.
part_kills_in_boot() {
  for victim in VMM helper "node agent"; do
    echo "   the $victim"
    tow create --quiet $shape --name victim --gpus 1 --no-wait
    await vmm_has_card
    case $victim in
      VMM)
        vmm=$(vmms)
        end "$vmm"
        ;;
      helper) start_helper ;;
      *) end "$(node_agent)" ;;
    esac
    if [ "$victim" != VMM ]; then
      await is_in_phase victim running
      reads_card victim
    fi
    tow rm --quiet --force victim
    nothing_leaked
  done
}

# The helper or the node agent dies at each step of a release, or the helper is away for all of it.
part_kills_in_release() {
  for point in "device reset" "device restored" ""; do
    for victim in helper "node agent"; do
      [ -n "$point" ] || [ "$victim" = helper ] || continue
      echo "   the $victim, at ${point:-the exit of the VMM}"
      start_helper "$point"
      tow create --quiet $shape --name victim --gpus 1 --no-wait
      await vmm_has_card
      [ -n "$point" ] || kill_helper
      end "$(vmms)"
      [ -z "$point" ] || await helper_has_stopped
      [ "$victim" = helper ] || end "$(node_agent)"
      start_helper
      tow rm --quiet --force victim
      nothing_leaked
    done
  done
}

# A stopped sandbox moves on and off the card, and keeps its disk.
part_resize() {
  tow create --quiet $shape --name moved
  tow exec --no-sync -u root moved -- sh -ec 'echo kept > /file; [ ! -e /sys/block/nvme0n1 ]'
  is_with_host $card || fail "a sandbox without GPUs took the card"
  tow stop --quiet moved
  tow resize --quiet moved --gpus H100
  tow start --quiet moved
  reads_card moved
  expect kept "$(tow exec --no-sync moved -- cat /file)"
  tow stop --quiet moved
  nothing_leaked
  tow resize --quiet moved --gpus 0
  tow start --quiet moved
  expect kept "$(tow exec --no-sync moved -- sh -ec '[ ! -e /sys/block/nvme0n1 ]; cat /file')"
  is_with_host $card || fail "the sandbox kept the card"
  tow rm --quiet --force moved
}

# A sandbox runs on while it has the card open, and is stopped when it does not.
part_idle() {
  expect ended "$(tow run --quiet $shape --name idle --gpus 1 --gpu-idle 15s -u root -- \
    sh -c 'sleep 25 < /dev/nvme0 && echo ended')"
  expect running "$(field idle phase)"
  await is_in_phase idle stopped
  expect 'GPU' "$(field idle reason)"
  nothing_leaked
  tow rm --quiet --force idle
}

# Memory that a card writes to cannot be saved. The sandbox either keeps the card, or boots with it again.
part_sleep() {
  tow create --quiet $shape --name sleeper --gpus 1
  boot=$(tow exec --no-sync -u root sleeper -- sh -ec 'echo kept > /file; cat /proc/sys/kernel/random/boot_id')
  tow sleep sleeper
  expect paused "$(field sleeper phase)"
  reads_card sleeper
  expect "$boot" "$(tow exec --no-sync sleeper -- cat /proc/sys/kernel/random/boot_id)"
  tow sleep --discard-memory sleeper
  nothing_leaked
  tow create --quiet $shape --name other --gpus 1 --no-wait
  refused GPU tow exec --no-sync sleeper -- true
  expect asleep "$(field sleeper lifecycle)"
  tow rm --quiet --force other
  nothing_leaked
  reads_card sleeper
  expect kept "$(tow exec --no-sync sleeper -- cat /file)"
  tow rm --quiet --force sleeper
  nothing_leaked
}

part_two_cards() {
  umount /mnt
  await is_offered $spare
  serials=$(tow run --quiet --rm $shape --gpus all -- sh -c 'cat /sys/class/nvme/*/serial')
  expect '^card0 card1$' "$(echo "$serials" | sort | xargs)"
  nothing_leaked
  mount_spare
  await has_problem $spare mounted
}

# Cards that must not be passed are reported with the reason, refused, and left alone.
part_unsuitable() {
  await has_problem $shared "shares IOMMU group .* with 0000:03:00.1"
  await has_problem $spare "mounted at /mnt"
  refused 'mounted at /mnt' tow create --quiet $shape --name refused --gpus L4
  umount /mnt
  await is_offered $spare

  echo > $pci/$spare/reset_method
  await has_problem $spare "no reset method"
  refused 'no reset method' tow create --quiet $shape --name refused --gpus L4
  echo default > $pci/$spare/reset_method
  await is_offered $spare

  echo 1 > $pci/$spare/remove
  await has_problem $spare "not on the PCI bus"
  refused 'not on the PCI bus' tow create --quiet $shape --name refused --gpus L4
  echo 1 > /sys/bus/pci/rescan
  await is_offered $spare

  # The host starts to use the card after the node agent's last report.
  kill -STOP "$(node_agent)"
  mount_spare
  tow create --quiet $shape --name late --gpus L4 --no-wait
  kill -CONT "$(node_agent)"
  await has_reason late "mounted at /mnt"
  tow rm --quiet --force late
  is_with_host $spare && is_with_host $shared || fail "an unsuitable card was taken from the host"
}

# A card that fails its reset goes to neither the host nor a sandbox, until a new helper resets it.
part_failed_reset() {
  tow create --quiet $shape --name last --gpus 1 --no-wait
  await vmm_has_card
  echo > $pci/$card/reset_method
  tow rm --quiet --force last
  await has_problem $card "could not reset"
  expect vfio-pci "$(driver_of $card)"
  refused 'could not reset' tow create --quiet $shape --name refused --gpus 1
  echo default > $pci/$card/reset_method
  start_helper
  nothing_leaked
}

part_other_kernel() {
  printf 'hsqs%4096s' '{"format":"towline-gpu-driver","format_version":1,"vendor":"nvidia",
    "version":"535.261.03","kernel_release":"5.10.0-1-amd64"}' > $driver_disk
  await has_problem $card "is for Linux 5.10.0-1-amd64.*gpu-driver build"
  refused 'is for Linux' tow create --quiet $shape --name refused --gpus 1
  rm $driver_disk
  nothing_leaked
}

# NVIDIA's real driver gets as far as finding no card.
part_nvidia() {
  ln /opt/vfio/nvidia.img $driver_disk
  tow create --quiet $shape --name nvidia --gpus 1
  echo "   | $(field nvidia reason)"
  expect 'found no supported card' "$(field nvidia reason)"
  log=$(tow exec --no-sync -u root nvidia -- dmesg)
  expect 'NVRM: No NVIDIA GPU found' "$log"
  ! echo "$log" | grep 'nvidia: unknown parameter' || fail "the driver ignored a parameter"
  # The program prints this only after it has loaded NVML.
  refused "couldn't communicate with the NVIDIA driver" tow exec --no-sync nvidia -- nvidia-smi
  tow exec --no-sync nvidia -- sh -c 'cat /run/cdi/*.json' | jq -e '.devices | length > 0' > /dev/null
  tow exec --no-sync -u root nvidia -- touch /changed
  expect '^/changed$' "$(tow diff --json nvidia | jq -r .path | xargs)"
  tow rm --quiet --force nvidia
  rm $driver_disk
  nothing_leaked
}

# Not a test: runs commands from the terminal in the machine, with the functions of node.sh.
part_shell() {
  set +eu
  while printf '# ' && read -r line; do (eval "$line"); done
  true
}
