#!/bin/sh
# Applies the AWS example against moto, runs the rendered commands against it, and destroys it.
# moto boots nothing, so an embedded cluster stands in for the members. Run it as root.
#
#   tests/system/terraform/aws.sh BINARIES
set -eu
checkout=$(cd "$(dirname "$0")/../../.." && pwd)
. "$checkout/tests/setup/assert.sh"
. "$checkout/tests/system/terraform/workspace.sh"
if [ "$1" != --offline ]; then
  [ "$(id -u)" = 0 ] || fail "a network namespace needs root"
  tools=$("$checkout/tests/setup/terraform.sh" all)
  "$1/towline-node-agent" prepare
  exec "$checkout/tests/setup/offline.sh" unshare --pid --fork --mount-proc --kill-child "$0" --offline "$(realpath "$1")" "$tools"
fi
binaries=$2 tools=$3
PATH=$binaries:$tools/bin:$PATH
export TOWLINE_CACHE="${TOWLINE_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/towline}" TOWLINE_WARM=off
work=$(mktemp -d)
trap 'tow down >/dev/null 2>&1; rm -rf "$work"' EXIT
terraform_workspace "$binaries/terraform-provider-towline"

# The provider puts the account number before the S3 control endpoint's name.
echo '127.0.0.1 localhost 123456789012.localhost' >"$work/hosts"
mount --bind "$work/hosts" /etc/hosts
moto_server -H 127.0.0.1 -p 5055 >"$work/moto.log" 2>&1 &
export AWS_ENDPOINT_URL=http://127.0.0.1:5055 AWS_ENDPOINT_URL_S3_CONTROL=http://localhost:5055
export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=test AWS_EC2_METADATA_DISABLED=true AWS_DEFAULT_REGION=us-east-1
export AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null
tow up --detach
eventually 60 aws sts get-caller-identity

example=examples/aws
cat >"$work/terraform/$example/moto_override.tf" <<'END'
provider "aws" {
  s3_use_path_style       = true
  skip_metadata_api_check = true
}
provider "towline" {
  endpoint = null
  token    = null
}
END
mkdir "$work/dist"
for name in control-plane node; do echo "$name" >"$work/dist/towline-${name}_1_amd64.deb"; done
TF_VAR_ami=$(aws ec2 describe-images --owners amazon --query 'Images[0].ImageId' --output text)
export TF_VAR_ami TF_VAR_client_cidrs='["203.0.113.0/24"]' TF_VAR_package_directory="$work/dist"

step "apply, and an empty second plan"
tofu $example init
tofu $example apply -auto-approve -parallelism=30
tofu $example plan -detailed-exitcode
tow pool ls | grep -q '^gpu '

step "a member's script finds its package and secrets, which are not in the state"
member=$(aws ec2 describe-instances --filters Name=tag:Name,Values=towline-cp1 --query 'Reservations[0].Instances[0].InstanceId' --output text)
aws ec2 describe-instance-attribute --instance-id "$member" --attribute userData --query UserData.Value --output text | base64 -d >"$work/user-data"
mkdir "$work/member"
sed -n "s/^    //p" "$work/user-data" | sed -n "/^'install_prerequisites'/,\$p" >"$work/calls"
(
  cd "$work/member"
  install_prerequisites() { :; }
  mount_disk() { :; }
  start_member() { :; }
  install_package() { digest=$1; shift; equal "$("$@" | sha256sum)" "$digest  -"; }
  write_secret() { file=${1##*/}; shift 2; "$@" >"$file"; }
  write_file() { printf %s "$3" >"${1##*/}"; }
  . "$work/calls"
)
equal "$(cat "$work"/member/*.secret | sort -u | grep -cE '^[A-Za-z0-9]{48}$')" 3
for file in "$work"/member/*.secret; do
  ! grep -qf "$file" "$work/terraform/$example/terraform.tfstate" "$work/user-data" || fail "$file leaked"
done

step "the autoscaling hook adds instances, and removes exactly the named one"
instances() {
  aws autoscaling describe-auto-scaling-groups --auto-scaling-group-names towline-cpu \
    --query 'AutoScalingGroups[].Instances[].InstanceId' --output text | xargs -n 1 | sort | xargs
}
hook() { TOWLINE_POOL=$1 TOWLINE_DESIRED_SIZE=$2 TOWLINE_REMOVE_NODES=$3 sh "$work/member/autoscale"; }
hook cpu 3 ""
set -- $(instances)
equal $# 3
hook cpu 2 "$2"
hook cpu 2 "$2"
hook elsewhere 5 ""
equal "$(instances)" "$1 $3"

step "destroy"
# EC2 detaches a terminated instance's primary network interface. moto leaves it attached and
# refuses to detach it, so the test deletes those interfaces between two steps.
tofu $example destroy -auto-approve -target=module.cluster.aws_instance.member
for interface in $(aws ec2 describe-network-interfaces --filters 'Name=tag:Name,Values=towline-cp*' \
  --query 'NetworkInterfaces[].NetworkInterfaceId' --output text); do
  aws ec2 delete-network-interface --network-interface-id "$interface"
done
tofu $example destroy -auto-approve -parallelism=30
# Unlike EC2, moto keeps a deleted group's protected instances, so only the members are checked.
equal "$(aws ec2 describe-instances --filters Name=instance-state-name,Values=running \
  'Name=tag:Name,Values=towline-cp1,towline-cp2,towline-cp3' --query Reservations --output text)" ""
equal "$(aws autoscaling describe-auto-scaling-groups --query AutoScalingGroups --output text)" ""
equal "$(aws ssm describe-parameters --query Parameters --output text)" ""
echo "passed: AWS example"
