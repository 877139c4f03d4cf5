//! Syncs the folders that a user has granted to a sandbox without a workspace folder, such as that of
//! an MCP server. Each is a volume, with a volume's checks and guards, and is written as in `--volume`.

use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;

use towline_proto::v1;
use towline_sdk::{ErrorKind, human};

use super::send_tree;
use super::volumes::{Origin, Surroundings, Volume};
use crate::error::{Failure, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::reported::Reported;
use crate::state;

/// A point in a sandbox's life at which its folders sync. In between, the daemon syncs continuously.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The sandbox is about to work, and must have the user's latest edits.
    Before,
    /// The sandbox has worked, and its changes must reach the user.
    After,
    /// The sandbox is about to be removed. Its last changes arrive, and its sync state is deleted.
    End,
}

/// Fails unless a sandbox may have all of these volumes. Their paths on this machine are canonical.
pub fn check(volumes: &[String]) -> Result<()> {
    parse(volumes).map(drop)
}

fn parse(texts: &[String]) -> Result<Vec<Volume>> {
    let around = Surroundings::of_user(None);
    let mut volumes = Vec::new();
    for text in texts {
        let volume = Volume::parse(text, Origin::Flag, Path::new("/"), &around)?;

        // A granted folder may lie in one that some sandbox can write. That sandbox could replace it
        // with a link, and so turn the grant into one for any other folder.
        let granted = text.split(':').next().unwrap_or_default();
        if volume.host != Path::new(granted) {
            let cause = format!("`{granted}` has become a link to `{}`", volume.host.display());
            return Err(Failure::new(human::printable(&cause)).hint("grant the folder again"));
        }

        volume.check(&around, &volumes)?;
        volumes.push(volume);
    }
    Ok(volumes)
}

/// Syncs a sandbox's granted folders. Returns a message for each path that did not sync.
pub async fn sync(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    volumes: &[String],
    step: Step,
    frontend: &dyn Frontend,
) -> Result<Vec<String>> {
    let messages = barrier(guest, sandbox, volumes, step, frontend).await;
    if step == Step::End {
        towline_sync::forget(&sandbox.id).map_err(Failure::other)?;
    }
    messages
}

async fn barrier(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    volumes: &[String],
    step: Step,
    frontend: &dyn Frontend,
) -> Result<Vec<String>> {
    let state = state::directory(&sandbox.id)?;
    let retry_for = frontend.reconnect_timeout();

    let mut messages = Vec::new();
    for volume in parse(volumes)? {
        let request = v1::SyncFolder {
            sandbox_id: sandbox.id.clone(),
            state: volume.state(&state).into_os_string().into_vec(),
            volume: Some(volume.to_proto()),
            after: step != Step::Before,
            ..Default::default()
        };
        let synced = send_tree(retry_for, guest, request.clone(), frontend).await;

        // A session that went on would write its state again after that has been deleted.
        if step == Step::End {
            send_tree(retry_for, guest, v1::SyncFolder { pause: true, ..request }, frontend)
                .await?;
        }

        let synced = synced.map_err(|error| failed(&volume, error))?;
        let host = volume.host.display().to_string();

        // Every barrier repeats a lasting condition, such as a withheld `.env`. It is named only once.
        let mut repeated: Vec<_> = synced.lasting_lines.iter().collect();
        if step == Step::After {
            let new =
                Reported::of(sandbox, frontend.reporter()).conditions(&host, repeated.clone());
            repeated.retain(|line| !new.contains(line));
        }
        let lines = synced.lines.iter().filter(|line| !repeated.contains(line));
        messages.extend(lines.map(|line| format!("{line}, in {host}")));
    }
    Ok(messages)
}

fn failed(volume: &Volume, error: Failure) -> Failure {
    let failure = Failure::new(format!("could not sync the folder `{}`", volume.host.display()));
    if error.sdk_kind() == Some(ErrorKind::Stream(v1::StreamErrorCode::Unsupported)) {
        return failure
            .hint("its node is too old for a server's folders; upgrade it")
            .because(error);
    }
    failure.because(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_has_become_a_link_is_refused() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().canonicalize().unwrap();
        let granted = root.join("granted");
        let volumes = [format!("{}:/data", granted.display())];
        std::fs::create_dir(&granted).unwrap();
        check(&volumes).unwrap();

        std::fs::rename(&granted, root.join("other")).unwrap();
        std::os::unix::fs::symlink("other", &granted).unwrap();
        assert!(check(&volumes).is_err());
    }
}
