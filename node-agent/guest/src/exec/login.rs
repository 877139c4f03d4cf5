//! Plans an SSH login: the account's shell, and the variables that describe the account.

use towline_proto::builtin::{LOGIN, program_name};
use towline_proto::v1::{ExecStart, User};

use super::preferences::Environment;
use crate::credentials::RootFiles;
use crate::refusal::Refusal;

/// The shells for the sandbox's own user, if its account has no usable one.
const FALLBACKS: [&str; 2] = ["/bin/bash", "/bin/sh"];
const PROFILES: &str = "/etc/profile.d";
const PROFILE_NAME: &str = "00-towline-path.sh";
/// A request that sets this variable, to any value, gets [`keep_path`] too.
pub(crate) const PATH_VARIABLE: &str = "TOWLINE_LOGIN_PATH";
const PROFILE: &str = r#"# Restores the sandbox's PATH in an SSH login, after /etc/profile has replaced it.
if [ -n "${TOWLINE_LOGIN_PATH-}" ]; then
  towline_rest=$PATH:
  PATH=$TOWLINE_LOGIN_PATH
  while [ -n "$towline_rest" ]; do
    case ":$PATH:" in
      *":${towline_rest%%:*}:"*) ;;
      *) PATH=$PATH:${towline_rest%%:*} ;;
    esac
    towline_rest=${towline_rest#*:}
  done
fi
unset TOWLINE_LOGIN_PATH towline_rest
"#;

/// Returns the shell's arguments, if the request has the form that [`LOGIN`] describes.
pub(super) fn arguments(start: &ExecStart) -> Option<&[Vec<u8>]> {
    let [shell, option, _script, name, arguments @ ..] = &start.argv[..] else { return None };
    let is_login =
        shell == b"/bin/sh" && option == b"-c" && *name == program_name(LOGIN).as_bytes();
    (is_login && start.builtin.is_empty()).then_some(arguments)
}

/// Returns whether the request names its user.
fn names_user(start: &ExecStart) -> bool {
    !start.user_spec.is_empty() || start.user.is_some()
}

/// Returns the shell of a login. As under sshd, a named account has only its own. The sandbox's own
/// user must be able to log in even if it is a service account.
pub(super) fn shell(start: &ExecStart, user: &User, files: &RootFiles) -> Result<Vec<u8>, Refusal> {
    let own = &user.shell[..];
    let mut shells = vec![own];
    if !names_user(start) {
        shells.retain(|shell| !shell.ends_with(b"/nologin") && !shell.ends_with(b"/false"));
        shells.extend(FALLBACKS.map(str::as_bytes));
    }

    let shell = shells.into_iter().find(|shell| files.is_executable(shell));
    shell.map(Vec::from).ok_or_else(|| {
        Refusal::invalid(format!(
            "the shell of user `{}`, {}, is missing or not executable: install it, or change it \
             in the sandbox's /etc/passwd",
            user.name,
            String::from_utf8_lossy(own)
        ))
    })
}

/// Returns the variables that the account decides instead of the image. The image's describe the
/// sandbox's own user.
pub(super) fn account_variables(start: &ExecStart) -> &'static [&'static str] {
    if names_user(start) { &["HOME", "LOGNAME", "SHELL", "USER"] } else { &["SHELL"] }
}

/// Makes a login shell keep the sandbox's PATH, which the /etc/profile of Debian and Alpine would
/// replace. Both read /etc/profile.d afterwards.
pub(super) fn keep_path(files: &RootFiles, env: &mut Environment) {
    let Some(root) = files.root() else { return };
    if !files.exists(PROFILES) {
        return;
    }

    if files.read(&format!("{PROFILES}/{PROFILE_NAME}")).ok().as_deref() != Some(PROFILE.as_bytes())
    {
        // A full disk must not prevent the login.
        let _ =
            crate::root::replace_file(root, PROFILES.as_bytes(), PROFILE_NAME, PROFILE.as_bytes());
    }

    if let Some(path) = env.get(&b"PATH"[..]).cloned() {
        env.insert(PATH_VARIABLE.into(), path);
    }
}
