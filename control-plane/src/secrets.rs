//! The files with the bootstrap secrets of members, nodes and operators.
//!
//! They are read at each use, so a secret is changed or revoked by editing its file.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use towline_proto::v1::TokenRole;
use towline_rpc::config_file;
use towline_rpc::enroll::JoinToken;
use towline_rpc::secret::SECRET_CHARS;
use tracing::warn;

use crate::config::Config;
use crate::keys::is_member;

/// Maximum number of secrets in one file.
const SECRETS_MAX: usize = 8;

/// The configured secret files: each one's role, configuration key and path.
#[derive(Debug, Clone, Default)]
pub(crate) struct Secrets(Vec<(TokenRole, &'static str, PathBuf)>);

impl Secrets {
    /// Checks that the configured files are valid, and that no secret has two roles. A member
    /// that has data starts anyway: it needs no secret to serve.
    pub(crate) fn open(config: &Config) -> Result<Self> {
        let files = [
            (TokenRole::Member, "member_secret_file", &config.member_secret_file),
            (TokenRole::Node, "node_secret_file", &config.node_secret_file),
            (TokenRole::Operator, "operator_secret_file", &config.operator_secret_file),
        ];
        let files =
            files.into_iter().filter_map(|(role, key, path)| Some((role, key, path.clone()?)));
        let secrets = Self(files.collect());
        match secrets.check() {
            Err(error) if is_member(&config.data_dir) => {
                warn!(error = format!("{error:#}"), "some bootstrap secrets are not accepted");
            }
            checked => checked?,
        }
        Ok(secrets)
    }

    fn check(&self) -> Result<()> {
        for (_, key, path) in &self.0 {
            for secret in read(key, path)? {
                self.find(secret.id.as_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns the secret that this member presents to the others.
    pub(crate) fn own(&self) -> Result<JoinToken> {
        let file = self.0.iter().find(|(role, ..)| *role == TokenRole::Member);
        let (_, key, path) = file.context("member_secret_file is not set")?;
        let first = read(key, path)?.into_iter().next();
        first.with_context(|| format!("{key} `{}` is empty: put a secret in it", path.display()))
    }

    /// Returns the secret with this id and its role. A file that is not valid grants nothing.
    pub(crate) fn find(&self, id: &[u8]) -> Result<Option<(TokenRole, JoinToken)>> {
        let mut matching = None;
        for (role, key, path) in &self.0 {
            let secrets = read(key, path).unwrap_or_else(|error| {
                warn!(error = format!("{error:#}"), "ignoring a secret file");
                Vec::new()
            });
            let Some(secret) = secrets.into_iter().find(|it| it.id.as_bytes() == id) else {
                continue;
            };
            if let Some((other, ..)) = matching.replace((key, *role, secret)) {
                bail!("{other} and {key} hold the same secret: give each role its own");
            }
        }
        Ok(matching.map(|(_, role, secret)| (role, secret)))
    }
}

fn read(key: &str, path: &Path) -> Result<Vec<JoinToken>> {
    let file = format!("{key} `{}`", path.display());
    let text = config_file::read(path, config_file::TOKEN_BYTES_MAX)
        .with_context(|| format!("reading {file}"))?;

    let mut secrets = Vec::new();
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() {
            continue;
        }
        let number = index + 1;
        let secret = JoinToken::from_secret(line).with_context(|| {
            format!(
                "line {number} of {file} is not a secret: use {} to {} random ASCII characters \
                 without spaces",
                SECRET_CHARS.start(),
                SECRET_CHARS.end()
            )
        })?;
        secrets.push(secret);
    }

    ensure!(secrets.len() <= SECRETS_MAX, "{file} has more than {SECRETS_MAX} secrets");
    Ok(secrets)
}
