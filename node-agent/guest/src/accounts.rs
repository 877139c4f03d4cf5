//! Gives the user of a local image an entry in /etc/passwd. The client's own file lacks an account that
//! comes from a directory service, and programs such as `ssh` refuse to run without one.
//!
//! Blocks on the root file system.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use towline_proto::v1::User;

use crate::credentials::RootFiles;
use crate::root;

/// Maximum size of a file that gets a line.
const FILE_MAX: u64 = 16 << 20;

/// Adds the user, and their private group, to the files of the mounted root that lack them. `image`
/// is the tree without the workload's changes.
pub(crate) fn add(user: &User, image: &Path) -> io::Result<()> {
    let Some(account) = passwd_line(user) else { return Ok(()) };

    let image = RootFiles::beneath(File::open(image)?.into());
    let files = RootFiles::beneath(root::open_root()?);
    add_line("passwd", user.uid, &account, &image, &files)?;

    if user.gid == user.uid {
        let group = format!("{}:x:{}:\n", user.name, user.gid);
        add_line("group", user.gid, group.as_bytes(), &image, &files)?;
    }
    Ok(())
}

fn add_line(
    name: &str,
    id: u32,
    line: &[u8],
    image: &RootFiles,
    files: &RootFiles,
) -> io::Result<()> {
    let path = format!("etc/{name}");
    let current = files.read_up_to(&path, FILE_MAX)?;

    // The record has the content that an earlier boot wrote. If the file still equals it, the workload
    // has not edited the file, so start again from the image's version, which may have changed.
    let record = Path::new(root::UPPER).join("names").join(name);
    let is_unedited = fs::read(&record).is_ok_and(|written| written == current);
    let base = if is_unedited { image.read_up_to(&path, FILE_MAX)? } else { current.clone() };
    let wanted = with_line(&base, id, line);
    if wanted == current || base.len() as u64 == FILE_MAX {
        return Ok(());
    }

    if is_unedited || current == image.read_up_to(&path, FILE_MAX)? {
        fs::write(record, &wanted)?;
    }
    root::replace_file(files.root().ok_or(io::ErrorKind::NotFound)?, b"/etc", name, &wanted)
}

/// Returns the user's line; `None` without a name, or if a field would not stay one field.
fn passwd_line(user: &User) -> Option<Vec<u8>> {
    let name = user.name.as_bytes();
    let fields = [name, &user.home, &user.shell];
    let has_separator = fields.iter().any(|field| field.contains(&b':') || field.contains(&b'\n'));
    if name.is_empty() || has_separator {
        return None;
    }

    let ids = format!(":x:{}:{}::", user.uid, user.gid);
    Some([name, ids.as_bytes(), &user.home, b":", &user.shell, b"\n"].concat())
}

/// Appends the line, unless an entry has this id. It is the third field in both files.
fn with_line(text: &[u8], id: u32, line: &[u8]) -> Vec<u8> {
    let id = id.to_string();
    let mut entries = text.split(|byte| *byte == b'\n');
    if entries.any(|entry| entry.split(|byte| *byte == b':').nth(2) == Some(id.as_bytes())) {
        return text.to_vec();
    }

    let separator: &[u8] = if text.is_empty() || text.ends_with(b"\n") { b"" } else { b"\n" };
    [text, separator, line].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_added_once_and_as_one_line() {
        let user = User {
            name: "dev".into(),
            uid: 5000,
            gid: 20,
            home: b"/home/dev".to_vec(),
            shell: b"/bin/sh".to_vec(),
            ..User::default()
        };
        let line = passwd_line(&user).unwrap();
        let added = with_line(b"root:x:0:5000::/root:/bin/sh", 5000, &line);
        assert_eq!(added, b"root:x:0:5000::/root:/bin/sh\ndev:x:5000:20::/home/dev:/bin/sh\n");
        assert_eq!(with_line(&added, 5000, &line), added);
        assert_eq!(passwd_line(&User { home: b"/a\nb:x:0:0".to_vec(), ..user }), None);
    }
}
