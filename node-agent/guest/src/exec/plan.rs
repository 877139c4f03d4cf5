//! Builds the child's execution plan from the client's request and the sandbox's settings.
//!
//! The only IO is on the sandbox's account and configuration files. All validation happens here,
//! because the child may not allocate.

use std::ffi::CString;

use towline_proto::builtin::{LOGIN, REPOSITORIES, SFTP_SERVER, program_name};
use towline_proto::limits::ARGV_ENV_MAX;
use towline_proto::v1::{ExecStart, StreamErrorCode, Terminal, User};

use super::login;
use super::preferences::{self, Environment};
use crate::refusal::Refusal;
use crate::settings::{DEFAULT_PATH, Settings};
use crate::untouched;

/// Maximum path length on Linux.
const PATH_MAX: usize = 4096;
/// Maximum number of PATH entries searched.
const PATH_FOLDERS_MAX: usize = 256;

/// The arguments of the child's system calls.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) argv: Vec<CString>,
    pub(crate) env: Vec<CString>,
    pub(crate) cwd: CString,
    /// `None` in host tests, where the child keeps the guest agent's user.
    pub(crate) user: Option<User>,
    pub(crate) terminal: Option<Terminal>,
    /// Whether the command can be suspended from its terminal.
    pub(crate) job_control: bool,
    /// The files to try, in order.
    pub(crate) candidates: Vec<CString>,
    /// `/bin/sh candidate argv[1..]` for a script without an interpreter line; slot 1 is the script.
    pub(crate) shell: CString,
}

/// Builds the plan. Blocks on the sandbox's root file system.
pub(crate) fn plan(
    start: &ExecStart,
    settings: &Settings,
    become_user: bool,
) -> Result<Plan, Refusal> {
    let mut argv = argv(start, settings)?;
    let mut user = settings.resolve_user(&start.user_spec, start.user.as_ref())?;
    let login = login::arguments(start);
    if let Some(arguments) = login {
        user.shell = login::shell(start, &user, &settings.files)?;
        argv = [&[program_name(LOGIN).into_bytes(), user.shell.clone()], arguments].concat();
    }

    // A read-only or full file system must not prevent the command.
    let _ = crate::etc::restore_git_include(&settings.files);

    let mut env = environment(start, settings, &user)?;
    if start.builtin == REPOSITORIES {
        // The program cannot read the disk itself. The first of two values counts, so that no
        // variable of the sandbox hides a repository.
        let inodes = untouched::find_without_repositories().encode();
        env.insert(0, format!("{}={inodes}", untouched::VARIABLE).into_bytes());
    }

    // Each string also takes a NUL and a pointer.
    let size: usize = argv.iter().chain(&env).map(|bytes| bytes.len() + 9).sum();
    if size > ARGV_ENV_MAX {
        return Err(Refusal::invalid(format!(
            "arguments and environment total {size} bytes; the limit is {ARGV_ENV_MAX}"
        )));
    }

    let cwd = if start.cwd.is_empty() { settings.default_cwd() } else { &start.cwd };
    if cwd.first() != Some(&b'/') || cwd.len() >= PATH_MAX {
        return Err(Refusal::invalid("the working directory must be an absolute path"));
    }

    // The guest agent's own binary runs the built-in programs, including the login.
    let candidates = if start.builtin.is_empty() && login.is_none() {
        candidates(&argv[0], &env)?
    } else {
        vec![c"/proc/self/exe".into()]
    };

    Ok(Plan {
        argv: c_strings(argv, "an argument")?,
        env: c_strings(env, "the environment")?,
        cwd: c_string(cwd.to_vec(), "the working directory")?,
        user: become_user.then_some(user),
        terminal: start.terminal.clone(),
        job_control: start.job_control && start.terminal.is_some(),
        candidates,
        shell: c"/bin/sh".into(),
    })
}

/// Builds argv as Docker does: the arguments replace the image's command and follow its entrypoint.
fn argv(start: &ExecStart, settings: &Settings) -> Result<Vec<Vec<u8>>, Refusal> {
    if !start.builtin.is_empty() {
        if !crate::builtin::exists(&start.builtin) {
            return Err(Refusal::new(StreamErrorCode::Unsupported, "unknown built-in program"));
        }
        let name = program_name(&start.builtin).into_bytes();
        return Ok([name].into_iter().chain(start.argv.iter().skip(1).cloned()).collect());
    }

    let rest = if start.argv.is_empty() { &settings.cmd } else { &start.argv };
    let argv = if start.no_entrypoint {
        start.argv.clone()
    } else {
        settings.entrypoint.iter().chain(rest).cloned().collect()
    };

    match argv.first() {
        None => Err(Refusal::invalid("the image has no default command: give one after `--`")),
        Some(first) if first.is_empty() => Err(Refusal::new(
            StreamErrorCode::CommandNotFound,
            "the command's name is empty: give one after `--`",
        )),
        Some(_) => Ok(argv),
    }
}

fn environment(
    start: &ExecStart,
    settings: &Settings,
    user: &User,
) -> Result<Vec<Vec<u8>>, Refusal> {
    let system = rustix::system::uname();
    let defaults: [(&str, &[u8]); 6] = [
        ("PATH", DEFAULT_PATH.as_bytes()),
        ("HOME", &user.home),
        ("HOSTNAME", system.nodename().to_bytes()),
        ("USER", user.name.as_bytes()),
        ("LOGNAME", user.name.as_bytes()),
        ("SHELL", &user.shell),
    ];
    let mut env = Environment::from(defaults.map(|(name, value)| (name.into(), value.to_vec())));

    // The sandbox's variables override the defaults, and the request's override both. In an SSH
    // session, some of the sandbox's are left out, so that the account's defaults stay.
    let login = login::arguments(start);
    let is_ssh = login.is_some() || start.builtin == SFTP_SERVER;
    let of_account = if is_ssh { login::account_variables(start) } else { &[] };
    let inherited = settings.env.iter().filter(|variable| {
        let name = variable.split(|&byte| byte == b'=').next();
        !of_account.iter().any(|own| name == Some(own.as_bytes()))
    });
    for variable in inherited.chain(&start.env) {
        let Some(at) = variable.iter().position(|&b| b == b'=').filter(|&at| at > 0) else {
            let text = String::from_utf8_lossy(variable);
            return Err(Refusal::invalid(format!("`{text}` is not NAME=value")));
        };
        env.insert(variable[..at].to_vec(), variable[at + 1..].to_vec());
    }

    crate::outer_repository::configure_git(&mut env);
    if settings.has_gpus {
        crate::gpu::extend_paths(&mut env);
    }
    if let Some(terminal) = &start.terminal {
        let wanted = if terminal.term.is_empty() { "xterm" } else { &terminal.term };
        let term = preferences::terminal_type(wanted, &settings.files, &env);
        env.entry("TERM".into()).or_insert_with(|| term.into());
    }
    if let Some(wanted) = &start.preferences {
        preferences::apply(wanted, start.terminal.is_some(), &settings.files, &mut env);
    }
    if let Some(trust) = &settings.trust {
        trust.apply(&settings.files, &mut env);
    }
    if login.is_some_and(<[_]>::is_empty) || env.contains_key(login::PATH_VARIABLE.as_bytes()) {
        login::keep_path(&settings.files, &mut env);
    }

    Ok(env.into_iter().map(|(name, value)| [name, value].join(&b'=')).collect())
}

/// Returns the paths to try. A name with a slash is used as is; any other is searched in the exec's
/// own PATH.
fn candidates(name: &[u8], env: &[Vec<u8>]) -> Result<Vec<CString>, Refusal> {
    if name.contains(&b'/') {
        return Ok(vec![c_string(name.to_vec(), "the command")?]);
    }

    let path = env.iter().find_map(|variable| variable.strip_prefix(b"PATH=")).unwrap_or_default();
    path.split(|&b| b == b':')
        .take(PATH_FOLDERS_MAX)
        .map(|folder| if folder.is_empty() { b"." } else { folder })
        .map(|folder| [folder, b"/", name].concat())
        .filter(|file| file.len() < PATH_MAX)
        .map(|file| c_string(file, "the command"))
        .collect()
}

fn c_strings(all: Vec<Vec<u8>>, what: &str) -> Result<Vec<CString>, Refusal> {
    all.into_iter().map(|bytes| c_string(bytes, what)).collect()
}

fn c_string(bytes: Vec<u8>, what: &str) -> Result<CString, Refusal> {
    CString::new(bytes).map_err(|_| Refusal::invalid(format!("{what} contains a NUL byte")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(entrypoint: &[&str], cmd: &[&str]) -> Settings {
        let bytes = |all: &[&str]| all.iter().map(|s| s.as_bytes().to_vec()).collect();
        Settings { entrypoint: bytes(entrypoint), cmd: bytes(cmd), ..Settings::default() }
    }

    fn start(argv: &[&str]) -> ExecStart {
        let argv = argv.iter().map(|s| s.as_bytes().to_vec()).collect();
        ExecStart { argv, ..ExecStart::default() }
    }

    #[test]
    fn command_and_entrypoint_follow_docker() {
        let argv = |settings, start| {
            plan(&start, &settings, false).map(|plan| {
                plan.argv.iter().map(|a| a.to_string_lossy().into_owned()).collect::<Vec<_>>()
            })
        };
        assert_eq!(argv(settings(&[], &["sh"]), start(&[])).unwrap(), ["sh"]);
        assert_eq!(
            argv(settings(&["tini", "--"], &["sh"]), start(&[])).unwrap(),
            ["tini", "--", "sh"]
        );
        assert_eq!(argv(settings(&["tini"], &["sh"]), start(&["ls"])).unwrap(), ["tini", "ls"]);
        assert_eq!(argv(settings(&[], &["sh"]), start(&["ls", "-l"])).unwrap(), ["ls", "-l"]);
        let direct = |words| ExecStart { no_entrypoint: true, ..start(words) };
        assert_eq!(argv(settings(&["tini"], &["sh"]), direct(&["ls"])).unwrap(), ["ls"]);
        assert!(argv(settings(&["tini"], &["sh"]), direct(&[])).is_err());
        let error = argv(settings(&[], &[]), start(&[])).unwrap_err();
        assert!(error.message.contains("give one after"), "{error}");
    }

    #[test]
    fn exec_environment_overrides_image_and_defaults() {
        let settings =
            Settings { env: vec![b"A=1".to_vec(), b"HOME=/x".to_vec()], ..Settings::default() };
        let start = ExecStart { env: vec![b"A=2=3".to_vec()], ..start(&["true"]) };
        let plan = plan(&start, &settings, false).unwrap();
        let env: Vec<_> = plan.env.iter().map(|v| v.to_string_lossy()).collect();
        for wanted in ["A=2=3", "HOME=/x", "USER=root", "SHELL=/bin/sh"] {
            assert!(env.iter().any(|v| v == wanted), "{wanted} in {env:?}");
        }
        assert!(!env.iter().any(|v| v.starts_with("TERM=")), "no terminal, no TERM");
    }

    #[test]
    fn invalid_arguments_are_refused() {
        for bad in [
            ExecStart { argv: vec![b"a\0b".to_vec()], ..ExecStart::default() },
            ExecStart { env: vec![b"novalue".to_vec()], ..start(&["true"]) },
            ExecStart { env: vec![b"=x".to_vec()], ..start(&["true"]) },
            ExecStart { cwd: b"relative".to_vec(), ..start(&["true"]) },
            ExecStart {
                argv: vec![b"a".to_vec(), vec![b'x'; ARGV_ENV_MAX]],
                ..ExecStart::default()
            },
        ] {
            let refusal = plan(&bad, &Settings::default(), false).unwrap_err();
            assert_eq!(refusal.code, StreamErrorCode::Invalid, "{refusal}");
        }
    }
}
