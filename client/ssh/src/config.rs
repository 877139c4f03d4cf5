//! The text of OpenSSH's client configuration for sandboxes. This module does no IO.

/// The end of the host names that select a sandbox.
pub const HOST_SUFFIX: &str = ".tow";
/// The name of the file in `~/.ssh` that contains the configuration.
pub const FILE_NAME: &str = "towline_config";
/// The SSH user that stands for the sandbox's own.
pub(crate) const DEFAULT_USER: &str = "tow";
/// The name under which the host key is known.
pub(crate) const KEY_ALIAS: &str = "towline";

/// The comment above the `Include` line.
const COMMENT: &str = "# Towline sandboxes (NAME.tow). Remove with `tow ssh-config --remove`.";

/// The reason why the configuration cannot be written.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A path or name cannot be quoted for both OpenSSH and the shell.
    #[error("{0:?} contains a quote, a backslash, `${{` or a control character")]
    Unquotable(String),
    /// The user's file has an encoding that OpenSSH does not read.
    #[error("it is UTF-16 or starts with a byte order mark, which ssh cannot read")]
    Encoding,
}

/// Returns the `Host` block. `proxy` is the command to which ssh appends the host name.
pub fn host_block(proxy: &[&str], known_hosts: &str) -> Result<String, ConfigError> {
    let mut command = String::new();
    for word in proxy {
        command += &format!("'{}' ", literal(word)?);
    }
    let known_hosts = literal(known_hosts)?;
    // The negated patterns keep a host name from ending its quotes in the shell. A sandbox is not
    // trusted, so it gets the agent and the display only if the command line asks for them.
    Ok(format!(
        r#"Host *{HOST_SUFFIX} "!*'*" "!*\\*"
  ProxyCommand {command}'%h'
  User {DEFAULT_USER}
  HostKeyAlias {KEY_ALIAS}
  UserKnownHostsFile "{known_hosts}"
  StrictHostKeyChecking yes
  CheckHostIP no
  ForwardAgent no
  ForwardX11 no
"#
    ))
}

/// Escapes OpenSSH's tokens in text that will be quoted.
fn literal(text: &str) -> Result<String, ConfigError> {
    if text.contains(|c: char| c.is_control() || "'\"\\".contains(c)) || text.contains("${") {
        return Err(ConfigError::Unquotable(text.to_owned()));
    }
    Ok(text.replace('%', "%%"))
}

fn include() -> String {
    format!("Include ~/.ssh/{FILE_NAME}")
}

/// Returns the user's configuration with the `Include` line first, where it applies to all hosts
/// and precedes the user's defaults. A file that has the line stays as it is.
pub fn with_include(config: &[u8]) -> Result<Vec<u8>, ConfigError> {
    if config.contains(&0) || config.starts_with("\u{feff}".as_bytes()) {
        return Err(ConfigError::Encoding);
    }
    if lines(config).any(|line| line.trim_ascii() == include().as_bytes()) {
        return Ok(config.to_vec());
    }
    let is_crlf = lines(config).next().is_some_and(|line| line.ends_with(b"\r\n"));
    let end = if is_crlf { "\r\n" } else { "\n" };
    Ok([format!("{COMMENT}{end}{}{end}", include()).as_bytes(), config].concat())
}

/// Returns the user's configuration without the lines that [`with_include`] adds.
pub fn without_include(config: &[u8]) -> Vec<u8> {
    let include = include();
    let ours = [COMMENT.as_bytes(), include.as_bytes()];
    lines(config).filter(|line| !ours.contains(&line.trim_ascii())).flatten().copied().collect()
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_include_is_added_once_and_removed_exactly() {
        for config in [&b""[..], b"Host a\n  User b", b"Host a\r\n", b"# caf\xe9\n\n"] {
            let added = with_include(config).unwrap();
            assert!(added.starts_with(COMMENT.as_bytes()) && added.ends_with(config));
            assert_eq!(with_include(&added).unwrap(), added);
            assert_eq!(without_include(&added), config);
        }
    }

    #[test]
    fn files_that_ssh_cannot_read_are_refused() {
        assert_eq!(with_include(b"\xff\xfeH\0"), Err(ConfigError::Encoding));
        assert_eq!(with_include(b"\xef\xbb\xbfHost a"), Err(ConfigError::Encoding));
    }

    #[test]
    fn paths_stay_literal() {
        let block = host_block(&["/opt/my $tools/100%/tow", "ssh-proxy"], "/a b/%h").unwrap();
        assert!(block.contains("ProxyCommand '/opt/my $tools/100%%/tow' 'ssh-proxy' '%h'\n"));
        assert!(block.contains("UserKnownHostsFile \"/a b/%%h\"\n"));
        for path in ["/it's", "/a\nProxyCommand b", "/${HOME}"] {
            assert_eq!(host_block(&[path], "/"), Err(ConfigError::Unquotable(path.into())));
        }
    }
}
