//! The files that conventionally contain secrets, by their path.
//!
//! Sync, volumes, the local image and the scan of saved images all use this one list. They differ only
//! in how far down it they go, because a wrong guess costs each of them a different amount. Paths are
//! compared without regard to ASCII case.

use std::collections::HashMap;
use std::sync::LazyLock;

use Pattern::{At, Begins, Ends, In, Name, Tail};

use crate::toolchains;

/// The kind of secret in a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Category {
    /// A private key of SSH.
    SshKey,
    /// The history of a shell, an interpreter or a database client.
    ShellHistory,
    /// A key store: PKCS#12, Java, KeePass, Kerberos or GnuPG.
    KeyStore,
    /// Credentials stored by a cloud CLI.
    CloudCredentials,
    /// A stored session of a code host, password manager, Vault or Terraform.
    LoginSession,
    /// A database client's password file.
    DatabasePasswordFile,
    /// A Rails master key.
    RailsMasterKey,
    /// A browser's saved passwords or sessions.
    BrowserStore,
    /// An env file.
    Environment,
    /// A secret in Terraform state or variables.
    TerraformSecret,
    /// A registry password or token in the configuration of pip, npm, Cargo or others.
    PackageRegistryPassword,
    /// A secret in a tool's credentials file.
    CredentialsFile,
}

/// The mechanisms that treat a file as a secret. Each value includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// The scan of a saved image examines it. Projects and tools often have harmless files of this name.
    Scans,
    /// The local image leaves it out too.
    Images,
    /// It is not uploaded with a folder or a volume either.
    Sync,
}

/// A file's entry in the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SecretFile {
    /// The kind of secret in the file.
    pub category: Category,
    /// The mechanisms that treat the file as a secret.
    pub reach: Reach,
}

#[derive(Debug, Clone, Copy)]
enum Pattern {
    /// The whole file name.
    Name(&'static str),
    /// A prefix of the file name.
    Begins(&'static str),
    /// A suffix of the file name.
    Ends(&'static str),
    /// The trailing components of the path.
    At(&'static str),
    /// The same without the leading slash, as the table of toolchains has them.
    Tail(&'static str),
    /// An ancestor directory.
    In(&'static str),
}

/// The files other than those of toolchains. The first match wins.
const ALL: &[(Category, Reach, &[Pattern])] = &[
    (
        Category::SshKey,
        Reach::Sync,
        &[
            Name("id_rsa"),
            Name("id_dsa"),
            Name("id_ecdsa"),
            Name("id_ed25519"),
            Name("id_ecdsa_sk"),
            Name("id_ed25519_sk"),
        ],
    ),
    (
        Category::ShellHistory,
        Reach::Images,
        &[
            Name(".bash_history"),
            Name(".zsh_history"),
            Name(".zhistory"),
            Name(".sh_history"),
            Name(".ash_history"),
            Name(".ksh_history"),
            Name(".tcsh_history"),
            Name(".history"),
            Name(".histfile"),
            Name("fish_history"),
            Name("ConsoleHost_history.txt"),
            Name(".python_history"),
            Name(".node_repl_history"),
            Name(".irb_history"),
            Name(".pry_history"),
            Name(".php_history"),
            Name(".Rhistory"),
            Name(".scala_history"),
            Name(".psql_history"),
            Name(".mysql_history"),
            Name(".mariadb_history"),
            Name(".sqlite_history"),
            Name(".rediscli_history"),
            Name(".mongosh_repl_history"),
            Name(".dbshell"),
            At("/.ipython/profile_default/history.sqlite"),
        ],
    ),
    (
        Category::KeyStore,
        Reach::Scans,
        &[
            Ends(".p12"),
            Ends(".pfx"),
            Ends(".jks"),
            Ends(".keystore"),
            Ends(".bks"),
            Ends(".kdbx"),
            Ends(".keytab"),
            Name("krb5.keytab"),
            Name("secring.gpg"),
            In("/.gnupg/private-keys-v1.d/"),
            In("/.local/share/keyrings/"),
            In("/Library/Keychains/"),
        ],
    ),
    (
        Category::CloudCredentials,
        Reach::Sync,
        &[
            At("/.aws/credentials"),
            In("/.aws/sso/cache/"),
            In("/.aws/cli/cache/"),
            At("/.azure/accessTokens.json"),
            At("/.azure/msal_token_cache.json"),
            At("/.azure/msal_token_cache.bin"),
            At("/.azure/service_principal_entries.json"),
            At("/.azure/service_principal_entries.bin"),
            At("/gcloud/credentials.db"),
            At("/gcloud/access_tokens.db"),
            At("/gcloud/application_default_credentials.json"),
            In("/gcloud/legacy_credentials/"),
            In("/.oci/sessions/"),
            At("/.config/doctl/config.yaml"),
            At("/.fly/config.yml"),
            At("/.bluemix/config.json"),
            At("/.aliyun/config.json"),
        ],
    ),
    (
        Category::LoginSession,
        Reach::Sync,
        &[
            Name(".git-credentials"),
            At("/.config/git/credentials"),
            Name(".vault-token"),
            At("/.terraform.d/credentials.tfrc.json"),
            At("/.config/op/config"),
            At("/.op/config"),
            In("/.config/op/sessions/"),
            In("/.kube/cache/oidc-login/"),
            At("/huggingface/token"),
            At("/huggingface/stored_tokens"),
            At("/.kaggle/kaggle.json"),
            At("/.claude/.credentials.json"),
            At("/.codex/auth.json"),
            In("/towline/mcp-sign-ins/"),
        ],
    ),
    (
        Category::DatabasePasswordFile,
        Reach::Sync,
        &[Name(".pgpass"), Name(".mylogin.cnf"), Name(".dbeaver-credentials")],
    ),
    (
        Category::RailsMasterKey,
        Reach::Scans,
        &[Name("master.key"), At("/credentials/production.key"), At("/credentials/staging.key")],
    ),
    (
        Category::BrowserStore,
        Reach::Images,
        &[
            Name("logins.json"),
            Name("key4.db"),
            Name("cookies.sqlite"),
            Name("Login Data"),
            At("/Default/Cookies"),
            At("/Network/Cookies"),
        ],
    ),
    (Category::Environment, Reach::Sync, &[Name(".env"), Begins(".env.")]),
    (Category::Environment, Reach::Scans, &[Ends(".env"), Name(".envrc"), Name(".flaskenv")]),
    (
        Category::TerraformSecret,
        Reach::Scans,
        &[
            Ends(".tfstate"),
            Ends(".tfstate.backup"),
            Ends(".tfvars"),
            Ends(".tfvars.json"),
            Name(".terraformrc"),
        ],
    ),
    (Category::CredentialsFile, Reach::Sync, &[Name(".netrc"), Name("_netrc")]),
    (
        Category::CredentialsFile,
        Reach::Sync,
        &[
            At("/.kube/config"),
            At("/gh/hosts.yml"),
            At("/glab-cli/config.yml"),
            At("/.config/hub"),
            At("/.heroku/credentials"),
        ],
    ),
    (
        Category::CredentialsFile,
        Reach::Scans,
        &[
            Name(".my.cnf"),
            Name(".s3cfg"),
            Name(".boto"),
            Name(".passwd-s3fs"),
            Name(".muttrc"),
            Name(".msmtprc"),
            Name(".fetchmailrc"),
            Name("rclone.conf"),
            Name("wp-config.php"),
            Name("secrets.yml"),
            Name("secrets.yaml"),
            Name("credentials.json"),
            Ends(".nmconnection"),
            Name("wpa_supplicant.conf"),
            Begins("wpa_supplicant-"),
            Ends(".kubeconfig"),
            Name("kubeconfig"),
            At("/.docker/config.json"),
            At("/containers/auth.json"),
            At("/ngrok/ngrok.yml"),
            At("/.databrickscfg"),
            At("/.snowflake/config.toml"),
        ],
    ),
];

/// A pattern with its position in the list.
type Numbered = (usize, Pattern, SecretFile);

/// The list in a form that is fast enough for a million paths.
#[derive(Default)]
struct Index {
    /// The patterns that need one file name, by that name in lower case.
    by_name: HashMap<Vec<u8>, Vec<Numbered>>,
    others: Vec<Numbered>,
}

static INDEX: LazyLock<Index> = LazyLock::new(|| {
    let mut index = Index::default();
    for (position, (pattern, file)) in patterns().into_iter().enumerate() {
        let numbered = (position, pattern, file);
        match pattern {
            Name(text) | At(text) | Tail(text) => {
                let name = file_name(text.as_bytes()).to_ascii_lowercase();
                index.by_name.entry(name).or_default().push(numbered);
            }
            Begins(_) | Ends(_) | In(_) => index.others.push(numbered),
        }
    }
    index
});

/// Returns the patterns of this list, followed by those of the toolchains.
fn patterns() -> Vec<(Pattern, SecretFile)> {
    let mut all = Vec::new();
    for &(category, reach, patterns) in ALL {
        all.extend(patterns.iter().map(|&pattern| (pattern, SecretFile { category, reach })));
    }

    let category = Category::PackageRegistryPassword;
    for &(path, reach) in toolchains::ALL.iter().flat_map(|toolchain| toolchain.secret_files) {
        all.push((Tail(path), SecretFile { category, reach }));
    }
    all
}

/// Looks up a file by its path, which may lack the leading slash.
pub fn find(path: &[u8]) -> Option<SecretFile> {
    let name = file_name(path);
    let named = INDEX.by_name.get(&name.to_ascii_lowercase()).into_iter().flatten();

    let candidates = named.chain(&INDEX.others);
    let matching = candidates.filter(|(_, pattern, _)| pattern.matches(path, name));
    matching.min_by_key(|(position, ..)| *position).map(|(.., file)| *file)
}

fn file_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

impl Pattern {
    fn matches(self, path: &[u8], name: &[u8]) -> bool {
        match self {
            Name(whole) => name.eq_ignore_ascii_case(whole.as_bytes()),
            Begins(start) => starts_with(name, start),
            Ends(end) => ends_with(name, end),
            At(end) => ends_with(path, end) || path.eq_ignore_ascii_case(&end.as_bytes()[1..]),
            Tail(end) => toolchains::ends_with_components(path, end),
            In(directory) => {
                let slashes = (0..path.len()).filter(|at| path[*at] == b'/');
                let mut starts = std::iter::once(0).chain(slashes.map(|at| at + 1));
                starts.any(|start| starts_with(&path[start..], &directory[1..]))
            }
        }
    }
}

fn starts_with(text: &[u8], start: &str) -> bool {
    text.get(..start.len()).is_some_and(|head| head.eq_ignore_ascii_case(start.as_bytes()))
}

fn ends_with(text: &[u8], end: &str) -> bool {
    let from = text.len().checked_sub(end.len());
    from.is_some_and(|from| text[from..].eq_ignore_ascii_case(end.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pattern_finds_its_files_at_any_depth_and_in_any_case() {
        for (pattern, file) in patterns() {
            let path = match pattern {
                Name(name) | Tail(name) => name.to_owned(),
                Begins(start) => format!("{start}x"),
                Ends(end) => format!("x{end}"),
                At(end) => end[1..].to_owned(),
                In(directory) => format!("{}x", &directory[1..]),
            };
            for path in [format!("/home/ada/{path}"), path.to_uppercase(), path] {
                assert_eq!(find(path.as_bytes()), Some(file), "{path}");
            }
        }
    }

    #[test]
    fn a_similar_path_is_no_secret() {
        for path in
            ["token", "my-huggingface/token", "id_rsa.pub", "x.aws/sso/cache/a", "aws/credentials"]
        {
            assert_eq!(find(path.as_bytes()), None, "{path}");
        }
    }
}
