# Sourced by other scripts. Configures apt with private package lists, so that an unprivileged user can
# download from the host's mirrors without changing the system.
#
#   own_apt FOLDER        then put sources in FOLDER/parts and run `APT_CONFIG=FOLDER/apt.conf apt-get …`
own_apt() {
  mkdir -p "$1/parts" "$1/lists/partial" "$1/archives/partial"
  cat > "$1/apt.conf" <<CONF
Dir::Etc::sourcelist "/dev/null";
Dir::Etc::sourceparts "$1/parts";
Dir::State::lists "$1/lists";
Dir::Cache "$1";
APT::Sandbox::User "$(id -un)";
CONF
}
