//! The built-in program of a worker. It runs in the workload as the requested user, so it may block
//! and may follow any path. Its standard output is a socket to the guest agent.

mod download;
mod entries;
mod socket;
mod upload;
mod watch;

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output};

use http::StatusCode;
use serde_json::json;

use super::envelope::END;
use super::error::{Error, Result};
use super::job::{Job, Move, Places, Task};
use entries::Entries;
use socket::{Socket, cannot};
pub(super) use upload::read_form;

/// Runs the program.
pub(crate) fn run(_: &[OsString]) -> io::Result<()> {
    serve(&io::stdout().as_fd().try_clone_to_owned()?.into())
}

/// Does the job that arrives on the socket.
pub(super) fn serve(socket: &UnixStream) -> io::Result<()> {
    let socket = Socket(socket);
    let job = serde_json::from_slice(&socket.receive()?.unwrap_or_default())?;
    socket.send_as(END, &serde_json::to_vec(&work(job, socket).err())?)
}

fn work(Job { places, task }: Job, socket: Socket<'_>) -> Result<()> {
    let answer = match task {
        Task::Stat(target) => describe(&places.resolve(&target.path)?)?,
        Task::MakeDir(target) => {
            let path = places.resolve(&target.path)?;
            make_directory(&path)?;
            describe(&path)?
        }
        Task::Move(request) => {
            rename(&places, &request)?;
            describe(&places.resolve(&request.destination)?)?
        }
        Task::Remove(target) => remove(&places, &target.path).map(|()| "{}".to_owned())?,
        Task::ListDir(list) => Entries::new().list(&places.resolve(&list.path)?, list.depth)?,
        Task::Upload(request) => upload::receive(&places, &request, socket.input())?.to_string(),
        Task::Download(request) => return download::send(&places, &request, socket),
        Task::Watch(request) => return watch::serve(&places, &request, socket, false),
        Task::Poll(request) => return watch::serve(&places, &request, socket, true),
    };
    socket.send_all(answer.as_bytes())
}

/// Returns the answer that describes one file.
fn describe(path: &Path) -> Result<String> {
    let entry = Entries::new().describe(path).map_err(|error| match error.kind() {
        // Clients use this request to test for existence, and expect "not found".
        ErrorKind::NotADirectory => cannot("find", path, &ErrorKind::NotFound.into()),
        _ => cannot("find", path, &error),
    })?;
    Ok(json!({ "entry": entry }).to_string())
}

fn make_directory(path: &Path) -> Result<()> {
    if path.is_dir() {
        let message = format!("the directory `{}` already exists", path.display());
        return Err(Error::new(StatusCode::CONFLICT, message));
    }
    fs::create_dir_all(path).map_err(|error| cannot("create the directory", path, &error))
}

/// Removes a file or a tree. A missing path is no error.
fn remove(places: &Places, path: &str) -> Result<()> {
    if path.is_empty() {
        return Err(Error::invalid("the path to remove is empty"));
    }

    let path = places.resolve(path)?;
    let result = fs::symlink_metadata(&path).and_then(|metadata| {
        if metadata.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) }
    });
    match result {
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Err(cannot("remove", &path, &error))
        }
        _ => Ok(()),
    }
}

fn rename(places: &Places, request: &Move) -> Result<()> {
    if request.source.is_empty() || request.destination.is_empty() {
        return Err(Error::invalid("the source or the destination is empty"));
    }

    let from = places.resolve(&request.source)?;
    let to = places.resolve(&request.destination)?;
    let result = move_path(&from, &to);
    match result.map_err(|error| cannot(&format!("move `{}` to", from.display()), &to, &error))? {
        Some(output) if !output.status.success() => {
            Err(Error::invalid(String::from_utf8_lossy(&output.stderr).trim()))
        }
        _ => Ok(()),
    }
}

/// Moves a file or a tree, and creates the destination's parents. Returns the output of `mv` if the
/// move needed that program.
fn move_path(from: &Path, to: &Path) -> io::Result<Option<Output>> {
    // A missing source must not leave new directories behind.
    fs::symlink_metadata(from)?;
    if let Some(parent) = to.parent() {
        fs::create_dir_all(parent)?;
    }

    match fs::rename(from, to) {
        // The workspace folder is its own mount, and the overlay cannot always rename a directory.
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            Command::new("mv").arg("-fT").args([from, to]).output().map(Some).map_err(|_| error)
        }
        result => result.map(|()| None),
    }
}
