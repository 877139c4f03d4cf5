# Sourced by the tests of the Terraform modules. Call `terraform_workspace` in a network namespace
# of the test's own, with $checkout, $tools and $work set.

# Copies the modules to $work/terraform and configures offline use. $1 is the provider's binary.
terraform_workspace() {
  mkdir -p "$work/terraform" "$work/mirror/towline.local/towline/towline/0.0.1/linux_amd64"
  cp -r "$checkout/terraform/modules" "$checkout/terraform/examples" "$work/terraform/"
  ln -s "$1" "$work/mirror/towline.local/towline/towline/0.0.1/linux_amd64/terraform-provider-towline_v0.0.1"
  cat >"$work/cli.tfrc" <<END
disable_checkpoint = true
provider_installation {
  filesystem_mirror { path = "$tools/plugins" }
  filesystem_mirror { path = "$work/mirror" }
}
END
  export CHECKPOINT_DISABLE=1 TF_IN_AUTOMATION=1 TF_INPUT=0 TF_CLI_CONFIG_FILE="$work/cli.tfrc"
  export XDG_CONFIG_HOME="$work/config" XDG_DATA_HOME="$work/data" XDG_STATE_HOME="$work/state" XDG_CACHE_HOME="$work/cache"
  export XDG_RUNTIME_DIR="$work/run"
  mkdir -m 700 "$work/run"
}

# tofu DIRECTORY ARGUMENT...: runs OpenTofu in a directory of the workspace, quietly unless it fails.
tofu() {
  directory=$1
  shift
  "$tools/bin/tofu" -chdir="$work/terraform/$directory" "$@" -no-color >"$work/tofu.log" 2>&1 ||
    { tail -n 120 "$work/tofu.log" >&2; fail "tofu $* in $directory"; }
}

# output DIRECTORY NAME: prints an output's value.
output() { "$tools/bin/tofu" -chdir="$work/terraform/$1" output -raw "$2"; }
