//! A real terminal for driving `tow`: one tmux server per test, on a private socket.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::run::wait_for;

/// A tmux server with one window.
#[derive(Debug)]
pub struct Terminal {
    socket: PathBuf,
}

impl Terminal {
    /// Starts a shell in a window of the given size, with the variables of `environment`.
    #[track_caller]
    pub fn start(environment: &Command, folder: &Path, columns: u16, rows: u16) -> Self {
        let socket = folder.join("tmux");
        let mut command = Command::new("tmux");
        command.env_clear();
        for (name, value) in environment.get_envs() {
            if let Some(value) = value {
                command.env(name, value);
            }
        }
        command.env("TERM", "xterm-256color").env("PS1", "$ ").current_dir(folder);
        command.arg("-f").arg("/dev/null").arg("-S").arg(&socket);
        command.args(["new-session", "-d", "-x", &columns.to_string(), "-y", &rows.to_string()]);
        command.args(["/bin/sh"]);
        let status = command.status().expect("tmux starts");
        assert!(status.success(), "tmux new-session: {status}");
        Self { socket }
    }

    fn tmux(&self, arguments: &[&str]) -> String {
        let output = Command::new("tmux")
            .arg("-S")
            .arg(&self.socket)
            .args(arguments)
            .output()
            .expect("tmux");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Types a line.
    pub fn line(&self, text: &str) {
        self.text(text);
        self.key("Enter");
    }

    /// Types text without pressing Enter.
    pub fn text(&self, text: &str) {
        self.tmux(&["send-keys", "-l", text]);
    }

    /// Presses a key, given by its tmux name such as `C-c`.
    pub fn key(&self, name: &str) {
        self.tmux(&["send-keys", name]);
    }

    /// Changes the window's size.
    pub fn resize(&self, columns: u16, rows: u16) {
        let columns = columns.to_string();
        let rows = rows.to_string();
        self.tmux(&["resize-window", "-x", &columns, "-y", &rows]);
    }

    /// Returns the screen's contents.
    pub fn screen(&self) -> String {
        self.tmux(&["capture-pane", "-p"])
    }

    /// Waits until the screen shows the text.
    #[track_caller]
    pub fn wait(&self, text: &str, timeout: Duration) {
        let mut last = String::new();
        let start = std::time::Instant::now();
        while start.elapsed() < timeout {
            last = self.screen();
            if last.contains(text) {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        panic!("waited {timeout:?} for `{text}`; the screen shows:\n{last}");
    }

    /// Waits for the server's socket.
    pub fn ready(&self) {
        wait_for("the tmux socket", Duration::from_secs(10), || self.socket.exists().then_some(()));
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.tmux(&["kill-server"]);
    }
}
