//! Commands in a running `process` sandbox, against `ssh` and rsync over a connection that is open.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::rounds::{Rounds, Sample};
use super::site::{self, IMAGE, PROCESS, Site};
use crate::folders;
use crate::ssh::Ssh;

const NAME: &str = "commands";
/// The pause before each edit, as between a person's edits. The previous round of sync ends in it.
const PAUSE: Duration = Duration::from_millis(100);

/// `tow exec -- true`, in the sandbox's folder and outside it.
struct Exec {
    ssh: Ssh,
    site: Site,
    folder: PathBuf,
}

pub(super) fn exec(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let site = Site::local(bin_dir)?;
    let folder = site.folder(NAME)?;
    folders::small(&folder, 100)?;
    site.time_in(&folder, &["run", "--name", NAME, IMAGE, PROCESS, "--", "true"])?;

    let ssh = site.ssh()?;
    site::settle();
    Ok(Box::new(Exec { ssh, site, folder }))
}

impl Rounds for Exec {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        let in_folder = self.site.time_in(&self.folder, &["exec", "--", "true"])?;
        let ssh = site::timed(&mut self.ssh.command("true"))?;
        let outside = self.site.time(&["exec", NAME, "--", "true"])?;
        Ok(vec![Sample::times("exec", in_folder, ssh), Sample::times("exec/named", outside, ssh)])
    }
}

/// An edit and a command that reads it, and a command that writes a file, among 10,000 source files.
struct Edit {
    ssh: Ssh,
    site: Site,
    labels: [&'static str; 2],
    folder: PathBuf,
    /// The peer's own folder, so that Towline does not sync its edits, and its copy on the server.
    peer_folder: PathBuf,
    peer_copy: PathBuf,
}

pub(super) fn edit(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    prepare_edit(Site::local(bin_dir)?, ["edit", "edit/back"])
}

pub(super) fn remote_edit(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    prepare_edit(Site::remote(bin_dir)?, ["remote-edit", "remote-edit/back"])
}

fn prepare_edit(site: Site, labels: [&'static str; 2]) -> anyhow::Result<Box<dyn Rounds>> {
    let folder = folders::sources(&site.folder(NAME)?)?.path;
    let peer_folder = folder.with_file_name("peer");
    let peer_copy = folder.with_file_name("peer-copy");
    for copy in [&peer_folder, &peer_copy] {
        site::timed(Command::new("cp").arg("-a").arg(&folder).arg(copy))?;
    }
    site.time_in(&folder, &["run", IMAGE, PROCESS, "--", "true"])?;

    let ssh = site.ssh()?;
    site::settle();
    Ok(Box::new(Edit { ssh, site, labels, folder, peer_folder, peer_copy }))
}

impl Rounds for Edit {
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
        // rsync skips a file with the same size and the same second, so each text is longer.
        let text = "x".repeat(round + 1);

        let tow = self.tow("cat edited");
        let ours = time_reading(tow, &self.folder, &text)?;
        let peer =
            self.peer(r#"rsync -az -e "$ssh" "$from/" "$at:$to/" && $ssh $at cat $to/edited"#);
        let reading =
            Sample::times(self.labels[0], ours, time_reading(peer, &self.peer_folder, &text)?);

        let tow = self.tow(&format!("echo {text} >written"));
        let ours = time_writing(tow, &self.folder, &text)?;
        let peer = self.peer(&format!(
            r#"$ssh $at "echo {text} >$to/written" && rsync -az -e "$ssh" "$at:$to/" "$from/""#
        ));
        let writing =
            Sample::times(self.labels[1], ours, time_writing(peer, &self.peer_folder, &text)?);

        Ok(vec![reading, writing])
    }
}

impl Edit {
    /// Returns the command that runs a script in the sandbox. `ssh` starts a shell too.
    fn tow(&self, script: &str) -> Command {
        self.site.client().tow_command(&self.folder, ["run", "--", "sh", "-c", script])
    }

    fn peer(&self, script: &str) -> Command {
        self.ssh.script(script, &self.peer_folder, &self.peer_copy)
    }
}

/// Edits a file, and times a command that must print its new text.
fn time_reading(mut command: Command, folder: &Path, text: &str) -> anyhow::Result<Duration> {
    std::thread::sleep(PAUSE);
    fs::write(folder.join("edited"), text)?;
    let (took, seen) = site::timed_output(&mut command)?;
    anyhow::ensure!(seen == text, "{command:?} printed `{seen}` instead of `{text}`");
    Ok(took)
}

/// Times a command, whose file must be in the folder when it ends.
fn time_writing(mut command: Command, folder: &Path, text: &str) -> anyhow::Result<Duration> {
    std::thread::sleep(PAUSE);
    let took = site::timed(&mut command)?;
    let arrived = fs::read_to_string(folder.join("written"))?;
    anyhow::ensure!(arrived.trim_end() == text, "the file of {command:?} has not arrived");
    Ok(took)
}
