//! Classifies files that conventionally contain secrets by their path.
//!
//! Some files are a finding whenever they are not empty. In others, any value assigned to a
//! secret-like name is a finding, however simple it is. Paths are compared case-insensitively.

use towline_system::secret_files::{self, Category};

use super::Rule;

/// Determines how a file's content is scanned.
#[derive(Debug, Clone, Copy)]
pub(super) enum Kind {
    /// An ordinary file.
    Plain,
    /// A text from an image's config rather than a file.
    Text,
    /// A lock file, which is full of package digests.
    Lock,
    /// A file that is a finding unless it is empty.
    Whole(Rule),
    /// A settings file, in which every value with a secret-like name is a finding.
    Settings(Rule),
}

/// Id of the rule for env files.
pub(super) const ENVIRONMENT: &str = "env-file";

/// The scan mode of a file whose path matches.
#[derive(Debug)]
enum Read {
    Whole,
    Settings,
}

/// A path rule.
#[derive(Debug)]
pub(super) struct Named {
    pub(super) rule: Rule,
    read: Read,
    category: Category,
}

const fn whole(id: &'static str, finds: &'static str, category: Category) -> Named {
    Named { rule: Rule { id, finds }, read: Read::Whole, category }
}

const fn settings(id: &'static str, finds: &'static str, category: Category) -> Named {
    Named { rule: Rule { id, finds }, read: Read::Settings, category }
}

/// The rule for each category of files. Private keys are found by their content instead.
pub(super) const ALL: &[Named] = &[
    whole(
        "shell-history",
        "The history of a shell, interpreter or database client.",
        Category::ShellHistory,
    ),
    whole(
        "key-store",
        "A key store: PKCS#12, Java, KeePass, Kerberos or GnuPG.",
        Category::KeyStore,
    ),
    whole("cloud-credentials", "Credentials stored by a cloud CLI.", Category::CloudCredentials),
    whole(
        "login-session",
        "A stored session of a code host, password manager, Vault or Terraform.",
        Category::LoginSession,
    ),
    whole(
        "database-password-file",
        "A database client's password file.",
        Category::DatabasePasswordFile,
    ),
    whole("rails-master-key", "A Rails master key.", Category::RailsMasterKey),
    whole("browser-store", "A browser's saved passwords or sessions.", Category::BrowserStore),
    settings(ENVIRONMENT, "A password, token or key in a `.env` file.", Category::Environment),
    settings(
        "terraform-secret",
        "A secret in Terraform state or variables.",
        Category::TerraformSecret,
    ),
    settings(
        "package-registry-password",
        "A registry password or token in the configuration of pip, npm, Cargo or others.",
        Category::PackageRegistryPassword,
    ),
    settings(
        "credentials-file",
        "A secret in a tool's credentials file.",
        Category::CredentialsFile,
    ),
];

/// Suffixes of example and documentation files.
const EXAMPLES: &[&str] =
    &[".example", ".sample", ".template", ".tmpl", ".dist", ".defaults", ".schema", ".md"];

/// Names of key stores that contain only public certificates.
const TRUST: &[&str] = &["trust", "cacerts", "keyring-public"];

const LOCKS: &[&str] = &[
    "cargo.lock",
    "package-lock.json",
    "npm-shrinkwrap.json",
    ".package-lock.json",
    "yarn.lock",
    "pnpm-lock.yaml",
    "bun.lock",
    "go.sum",
    "poetry.lock",
    "uv.lock",
    "pdm.lock",
    "pipfile.lock",
    "composer.lock",
    "gemfile.lock",
    "flake.lock",
    "packages.lock.json",
    "mix.lock",
    "podfile.lock",
    "pubspec.lock",
];

/// Classifies a file by its path, with or without a leading slash.
pub(super) fn kind_of(path: &[u8]) -> Kind {
    let mut path = path.to_ascii_lowercase();
    if !path.starts_with(b"/") {
        path.insert(0, b'/');
    }

    let name = path.rsplit(|b| *b == b'/').next().unwrap_or_default();
    if LOCKS.iter().any(|lock| name == lock.as_bytes()) {
        return Kind::Lock;
    }
    if EXAMPLES.iter().any(|example| name.ends_with(example.as_bytes())) {
        return Kind::Plain;
    }

    let category = secret_files::find(&path).map(|file| file.category);
    let Some(named) = ALL.iter().find(|named| Some(named.category) == category) else {
        return Kind::Plain;
    };
    match named.read {
        Read::Whole if TRUST.iter().any(|word| super::value::contains(name, word.as_bytes())) => {
            Kind::Plain
        }
        Read::Whole => Kind::Whole(named.rule),
        Read::Settings => Kind::Settings(named.rule),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(path: &str) -> String {
        match kind_of(path.as_bytes()) {
            Kind::Plain | Kind::Text => "plain".to_owned(),
            Kind::Lock => "lock".to_owned(),
            Kind::Whole(rule) => rule.id.to_owned(),
            Kind::Settings(rule) => format!("settings of {}", rule.id),
        }
    }

    #[test]
    fn classifies_files_by_path() {
        for (path, kind) in [
            ("/root/.bash_history", "shell-history"),
            ("root/.zsh_history", "shell-history"),
            ("/home/u/.local/share/fish/fish_history", "shell-history"),
            ("/srv/tls/Server.P12", "key-store"),
            ("/usr/lib/jvm/lib/security/truststore.jks", "plain"),
            ("/home/u/.aws/credentials", "cloud-credentials"),
            ("/srv/app/credentials", "plain"),
            ("/root/.gnupg/private-keys-v1.d/0a.key", "key-store"),
            ("/srv/app/.env", "settings of env-file"),
            ("/srv/app/.env.production", "settings of env-file"),
            ("/srv/app/.env.example", "plain"),
            ("/srv/app/environment", "plain"),
            ("/srv/app/config/master.key", "rails-master-key"),
            ("/srv/app/Cargo.lock", "lock"),
            ("/root/.npmrc", "settings of package-registry-password"),
            ("/srv/infra/terraform.tfstate", "settings of terraform-secret"),
        ] {
            assert_eq!(describe(path), kind, "{path}");
        }
    }
}
