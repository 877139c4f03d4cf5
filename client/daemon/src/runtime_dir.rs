//! The private directory with the daemon's socket, lock and log.
//!
//! The directory is `$XDG_RUNTIME_DIR/towline`, or `towline-<uid>` in the temporary directory.
//! Another user could create the latter first, so the owner and mode are checked before use.
//!
//! A logout removes the former, and another session may name another one. The daemon therefore also
//! listens in the state directory, beside the sync state that it locks.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use towline_sdk::env_vars;
use towline_system::socket;

const DAEMON_SOCKET: &str = "daemon.sock";
/// Length of the longest name of a socket in the directory.
const SOCKET_NAME_MAX: usize = 32;

/// The daemon's runtime directory, verified to be private to this user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeDir {
    dir: PathBuf,
    /// The socket in the state directory, unless its path is too long.
    lasting_socket: Option<PathBuf>,
}

/// The reason why a runtime directory is unusable.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeDirError {
    /// The directory could not be created or inspected.
    #[error("could not use the daemon's folder `{path}`")]
    Io {
        /// The path of the directory.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The path is not a directory that only this user can access.
    #[error(
        "`{path}` {wrong}: the daemon's folder must be a directory of uid {uid} with mode 0700"
    )]
    NotPrivate {
        /// The path of the directory.
        path: PathBuf,
        /// A description of the problem, such as "has mode 0755".
        wrong: String,
        /// The effective user id of this process.
        uid: u32,
    },
    /// The socket path would exceed the limit for Unix sockets.
    #[error(
        "`{0}` is too long for a socket ({max} bytes at most): set XDG_RUNTIME_DIR to a shorter folder",
        max = socket::path_max()
    )]
    TooLong(PathBuf),
}

impl RuntimeDir {
    /// Opens the directory that the environment selects, creating it if necessary.
    pub fn discover() -> Result<Self, RuntimeDirError> {
        let runtime = env_vars::get(env_vars::XDG_RUNTIME_DIR).map(PathBuf::from);
        let runtime = runtime.filter(|dir| dir.is_absolute());
        let opened = match runtime.map(|runtime| Self::at(runtime.join("towline"))) {
            // A shell in tmux keeps the variable after a logout has removed the directory.
            None | Some(Err(RuntimeDirError::Io { .. })) => {
                let uid = rustix::process::geteuid().as_raw();
                Self::at(temporary(&std::env::temp_dir(), uid, socket::path_max()))
            }
            Some(opened) => opened,
        };

        let lasting_socket = env_vars::state_dir().ok().map(|state| state.join(DAEMON_SOCKET));
        let lasting_socket =
            lasting_socket.filter(|path| path.as_os_str().len() <= socket::path_max());
        Ok(Self { lasting_socket, ..opened? })
    }

    /// Opens the directory `dir`, creating it if necessary.
    pub fn at(dir: PathBuf) -> Result<Self, RuntimeDirError> {
        let created = match fs::DirBuilder::new().mode(0o700).create(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)
            }
            other => other,
        };
        created.map_err(|source| RuntimeDirError::Io { path: dir.clone(), source })?;

        check(&dir)?;
        let runtime_dir = Self { dir, lasting_socket: None };
        runtime_dir.socket_named(DAEMON_SOCKET)?;
        Ok(runtime_dir)
    }

    /// Returns the path of the daemon's socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join(DAEMON_SOCKET)
    }

    /// Returns the path of the daemon's second socket, which outlasts this directory.
    pub(crate) fn lasting_socket(&self) -> Option<&Path> {
        self.lasting_socket.as_deref()
    }

    /// Returns the path of another socket, if this system can bind it.
    pub fn socket_named(&self, name: &str) -> Result<PathBuf, RuntimeDirError> {
        let path = self.dir.join(name);
        if path.as_os_str().len() > socket::path_max() {
            return Err(RuntimeDirError::TooLong(path));
        }
        Ok(path)
    }

    /// Returns the path of the file of published ports.
    ///
    /// The file is in the state directory so that it survives a reboot. Its name is derived from
    /// the runtime directory, because each daemon has its own ports.
    pub fn ports(&self) -> Result<PathBuf, env_vars::NoHome> {
        let hash = blake3::hash(self.dir.as_os_str().as_encoded_bytes()).to_hex();
        Ok(env_vars::state_dir()?.join(format!("ports-{}.json", &hash.as_str()[..16])))
    }

    /// Takes over the ports of the last daemon, which may have had another runtime directory. A daemon
    /// with the lasting socket is the only one of its state directory.
    pub(crate) fn inherit_ports(&self) -> io::Result<()> {
        let Some(state) = self.lasting_socket().and_then(Path::parent) else { return Ok(()) };
        let files = fs::read_dir(state).into_iter().flatten().flatten().filter(is_ports_file);
        match files.max_by_key(|file| file.metadata().and_then(|metadata| metadata.modified()).ok())
        {
            Some(newest) => fs::rename(newest.path(), self.ports().map_err(io::Error::other)?),
            None => Ok(()),
        }
    }

    /// Returns the path of the lock file. Only the lock's holder may bind or unlink the socket.
    pub fn lock(&self) -> PathBuf {
        self.dir.join("daemon.lock")
    }

    /// Returns the path of the log, which is the daemon's standard error.
    pub fn log(&self) -> PathBuf {
        self.dir.join("daemon.log")
    }
}

fn is_ports_file(file: &fs::DirEntry) -> bool {
    file.file_name().as_encoded_bytes().starts_with(b"ports-")
        && file.path().extension() == Some("json".as_ref())
}

/// Returns the user's directory in `base`, or in `/tmp` if its sockets' paths would be too long there.
fn temporary(base: &Path, uid: u32, path_max: usize) -> PathBuf {
    let name = format!("towline-{uid}");
    let dir = base.join(&name);
    let has_room = dir.as_os_str().len() + 1 + SOCKET_NAME_MAX <= path_max;
    if has_room { dir } else { Path::new("/tmp").join(name) }
}

fn check(dir: &Path) -> Result<(), RuntimeDirError> {
    let uid = rustix::process::geteuid().as_raw();
    let meta = fs::symlink_metadata(dir)
        .map_err(|source| RuntimeDirError::Io { path: dir.into(), source })?;
    let wrong = if !meta.is_dir() {
        "is not a directory".into()
    } else if meta.uid() != uid {
        format!("belongs to uid {}", meta.uid())
    } else if meta.mode() & 0o077 != 0 {
        format!("has mode {:04o}", meta.mode() & 0o7777)
    } else {
        return Ok(());
    };
    Err(RuntimeDirError::NotPrivate { path: dir.into(), wrong, uid })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn every_socket_fits_whatever_the_temporary_directory() {
        let apple = Path::new("/var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T/");
        assert_eq!(temporary(apple, 501, 103), apple.join("towline-501"));
        for length in 1..200 {
            let dir = temporary(&Path::new("/").join("x".repeat(length)), u32::MAX, 103);
            assert!(dir.join("s".repeat(SOCKET_NAME_MAX)).as_os_str().len() <= 103, "{length}");
        }
    }

    #[test]
    fn only_a_private_directory_is_accepted() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a/towline");
        let runtime_dir = RuntimeDir::at(dir.clone()).unwrap();
        assert_eq!(runtime_dir.socket(), dir.join("daemon.sock"));
        RuntimeDir::at(dir.clone()).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        let error = RuntimeDir::at(dir.clone()).unwrap_err().to_string();
        assert!(error.contains("has mode 0755"), "{error}");
        let link = temp.path().join("link");
        std::os::unix::fs::symlink(&dir, &link).unwrap();
        assert!(RuntimeDir::at(link).unwrap_err().to_string().contains("not a directory"));
        let long = temp.path().join("x".repeat(100));
        assert!(matches!(RuntimeDir::at(long), Err(RuntimeDirError::TooLong(_))));
    }
}
