//! The tools that read, write and compare files.
//!
//! Files are read and written by a shell in the sandbox, so paths, links and permissions mean the
//! same as in `sandbox_exec`.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use towline_proto::v1::{self, FileChangeKind};
use towline_sdk::{exec, human};

use super::commands::run;
use super::error::Error;
use super::results::{self, ChangedFile};
use super::tools::{self, Encoding};
use super::{Server, Synced, Workspace};
use crate::output::{self, INLINE_MAX, URI_PREFIX};

const FILE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of a path, as in Linux.
const PATH_MAX: usize = 4095;
/// Maximum number of files that a diff lists.
const FILES_MAX: usize = 100;

/// Prints the size of the file `$1` on a line, then `$3` bytes from byte `$2`, counted from 1.
const READ_SCRIPT: &str = r#"
[ -e "$1" ] || { echo "no such file" >&2; exit 1; }
[ -f "$1" ] || { echo "not a regular file" >&2; exit 1; }
exec <"$1"
stat -L -c %s -- "$1" && tail -c "+$2" | head -c "$3""#;
/// Writes standard input to the file `$1`, or appends it if `$2` is true.
const WRITE_SCRIPT: &str = r#"
[ -f "$1" ] || [ ! -e "$1" ] || { echo "not a regular file" >&2; exit 1; }
mkdir -p -- "$(dirname -- "$1")" || exit
if [ "$2" = true ]; then cat >>"$1"; else cat >"$1"; fi"#;

impl<W: Workspace> Server<W> {
    pub(super) async fn read(&self, request: tools::Read) -> Result<results::Read, Error> {
        let tools::Read { sandbox, path, offset } = request;
        if path.starts_with(URI_PREFIX) {
            let text = self.outputs.get(&path)?;
            let offset = usize::try_from(offset);
            let (page, next) = output::page(&text, offset.unwrap_or(usize::MAX), INLINE_MAX);
            let size = text.len() as u64;
            let next_offset = next.map(|next| next as u64);
            let content = page.to_owned();
            let encoding = Encoding::Text;
            return Ok(results::Read { content, encoding, size, next_offset });
        }

        let sandbox = sandbox.ok_or(Error::Invalid("a path needs `sandbox`"))?;
        // One more byte shows whether the file goes on. The size of a file in /proc does not.
        let first = offset.saturating_add(1);
        let count = INLINE_MAX + 1;
        let arguments = [&path[..], &first.to_string(), &count.to_string()];
        let printed = self.script(&sandbox, ("read", READ_SCRIPT), &arguments, &[]).await?.output;

        let mut parts = printed.splitn(2, |&byte| byte == b'\n');
        let size = parts.next().and_then(|line| str::from_utf8(line).ok()?.parse().ok());
        let bytes = parts.next().unwrap_or_default();
        let (content, encoding, length) = encode(bytes);
        let next_offset = (length < bytes.len()).then(|| offset.saturating_add(length as u64));
        Ok(results::Read { content, encoding, size: size.unwrap_or(0), next_offset })
    }

    pub(super) async fn write(&self, request: tools::Write) -> Result<results::Write, Error> {
        let content = match request.encoding {
            Encoding::Text => request.content.into_bytes(),
            Encoding::Base64 => BASE64_STANDARD
                .decode(request.content.split_ascii_whitespace().collect::<String>())
                .map_err(|_| Error::Invalid("`content` is not base64"))?,
        };
        let arguments = [&request.path[..], &request.append.to_string()];
        let synced =
            self.script(&request.sandbox, ("write", WRITE_SCRIPT), &arguments, &content).await?;
        Ok(results::Write { bytes: content.len() as u64, not_synced: synced.not_synced })
    }

    /// Runs a script whose first argument is a path, and returns its output.
    async fn script(
        &self,
        name: &str,
        (verb, script): (&'static str, &str),
        arguments: &[&str],
        stdin: &[u8],
    ) -> Result<Synced<Vec<u8>>, Error> {
        let path = arguments[0];
        if path.is_empty() || path.len() > PATH_MAX || path.contains('\0') {
            return Err(Error::Invalid("`path` is empty, too long, or contains a NUL byte"));
        }

        let (_, sandbox) = self.running(name).await?;
        let transport = self.workspace.connect(&sandbox).await?;
        let start = exec::command(["/bin/sh", "-c", script, "sh"].iter().chain(arguments).copied());
        let work = Box::pin(run(&transport, start, stdin, tokio::time::sleep(FILE_TIMEOUT)));
        let synced = self.workspace.synced_with_report(&sandbox, work).await?;
        let finished = synced.output?;

        let cause = match finished.exit_code() {
            Some(0) => return Ok(Synced::new(finished.stdout.bytes(), synced.not_synced)),
            _ if finished.was_killed => "timed out".to_owned(),
            _ => human::excerpt(String::from_utf8_lossy(&finished.stderr.bytes()).trim()),
        };
        Err(Error::File { verb, path: human::excerpt(path), cause })
    }

    pub(super) async fn diff(&self, request: tools::Diff) -> Result<results::Diff, Error> {
        let (entry, sandbox) = self.running(&request.sandbox).await?;
        if sandbox.spec.as_ref().is_none_or(|spec| spec.folder.is_none()) {
            return self.diff_image(&sandbox).await;
        }

        let (mut files, diff) = self.workspace.changes(&sandbox).await?;
        let total = files.len() as u64;
        let diff = self.outputs.cap(diff.as_bytes(), INLINE_MAX);
        files.truncate(FILES_MAX);
        let to_apply = (total > 0).then(|| format!("tow apply {}", entry.name));
        Ok(results::Diff { files, total, diff: diff.text, diff_uri: diff.uri, to_apply })
    }

    async fn diff_image(&self, sandbox: &v1::Sandbox) -> Result<results::Diff, Error> {
        let mut files = Vec::new();
        let mut total = 0;
        towline_sdk::diff::diff(&self.workspace.connect(sandbox).await?, |part| {
            total += part.changes.len() as u64;
            files.extend(part.changes.iter().take(FILES_MAX - files.len()).map(changed_file));
            Ok::<_, Error>(())
        })
        .await?;
        Ok(results::Diff { files, total, diff: String::new(), diff_uri: None, to_apply: None })
    }
}

fn changed_file(change: &v1::FileChange) -> ChangedFile {
    ChangedFile {
        path: human::excerpt(&String::from_utf8_lossy(&change.path)),
        status: match change.kind() {
            FileChangeKind::Added => "added",
            FileChangeKind::Changed => "modified",
            FileChangeKind::Removed | FileChangeKind::Unspecified => "deleted",
        },
    }
}

/// Encodes the start of `bytes` in at most [`INLINE_MAX`] bytes, and returns how many it covers.
fn encode(bytes: &[u8]) -> (String, Encoding, usize) {
    let page = &bytes[..bytes.len().min(INLINE_MAX)];
    let length = match str::from_utf8(page) {
        // The page ends within a character.
        Err(error) if error.error_len().is_none() && page.len() < bytes.len() => {
            error.valid_up_to()
        }
        _ => page.len(),
    };
    match str::from_utf8(&page[..length]) {
        Ok(text) if !text.contains('\0') => {
            let text = output::head(text, INLINE_MAX);
            (text.to_owned(), Encoding::Text, text.len())
        }
        _ => {
            let page = &page[..page.len().min(INLINE_MAX / 4 * 3)];
            (BASE64_STANDARD.encode(page), Encoding::Base64, page.len())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_between_characters_and_other_bytes_are_base64() {
        let text = format!("a{}", "é".repeat(INLINE_MAX));
        let expected = (text[..INLINE_MAX - 1].to_owned(), Encoding::Text, INLINE_MAX - 1);
        assert_eq!(encode(text.as_bytes()), expected);
        assert_eq!(encode(b"a\xc3"), ("YcM=".to_owned(), Encoding::Base64, 2));
        assert_eq!(encode(&[0; INLINE_MAX + 1]).0.len(), INLINE_MAX);
        assert_eq!(encode(&[0x1b; INLINE_MAX]).2, INLINE_MAX / r"\u001b".len());
    }
}
