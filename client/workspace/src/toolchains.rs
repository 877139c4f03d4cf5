//! The user's toolchains, each described once: its variables, what a shell activates, where packages
//! arrive, and its settings. `towline_images::local::rules` decides which files the image serves.

pub(crate) mod clean;
mod formats;
pub mod settings;
#[cfg(test)]
mod tests;
pub(crate) mod watch;

use std::path::{Path, PathBuf};

use towline_sdk::{env_vars, small_file};

use formats::Format;

/// A language's tools.
#[derive(Debug)]
pub(crate) struct Toolchain {
    /// The prefix of the secret that `tow` suggests for its registry.
    name: &'static str,
    /// Files that show that a folder uses it.
    projects: &'static [&'static str],
    /// Variables that locate it. They are passed as they are.
    locations: &'static [&'static str],
    /// Variables with settings, which are passed without credentials. `*` stands for any text.
    variables: &'static [&'static str],
    /// Variables that name an activated installation, each with an entry that proves it to be one.
    activations: &'static [(&'static str, &'static str)],
    /// Directories in the home that change when something is installed, as patterns of [`watch`].
    installs: &'static [&'static str],
    settings: &'static [SettingsFile],
}

/// A file of settings, which a sandbox gets without its credentials.
#[derive(Debug)]
struct SettingsFile {
    /// Its default path in the home, which is its path in the sandbox.
    path: &'static str,
    format: Format,
    /// A variable that gives it another path on this machine.
    moved_by: Option<&'static str>,
    /// The keys that may be copied. The first matching pattern decides, and `!` negates one. Any other
    /// key is copied only if its value is an address or a boolean.
    keys: &'static [&'static str],
    /// Whether a project can have the same file, which git often ignores.
    is_in_projects: bool,
}

impl SettingsFile {
    const fn new(path: &'static str, format: Format) -> Self {
        Self { path, format, moved_by: None, keys: &["*"], is_in_projects: false }
    }

    const fn moved_by(self, variable: &'static str) -> Self {
        Self { moved_by: Some(variable), ..self }
    }

    const fn keys(self, keys: &'static [&'static str]) -> Self {
        Self { keys, ..self }
    }

    const fn in_projects(self) -> Self {
        Self { is_in_projects: true, ..self }
    }
}

const NONE: Toolchain = Toolchain {
    name: "",
    projects: &[],
    locations: &[],
    variables: &[],
    activations: &[],
    installs: &[],
    settings: &[],
};

const ALL: &[Toolchain] = &[
    Toolchain {
        name: "CARGO",
        projects: &["Cargo.toml"],
        locations: &["CARGO_HOME", "RUSTUP_HOME", "RUSTUP_TOOLCHAIN"],
        variables: &["CARGO_REGISTRIES_*_INDEX", "CARGO_REGISTRY_DEFAULT"],
        installs: &[".rustup/toolchains", ".rustup/update-hashes", ".cargo/registry/cache/*"],
        settings: &[SettingsFile::new(".cargo/config.toml", Format::Toml)],
        ..NONE
    },
    Toolchain {
        name: "PYPI",
        projects: &["pyproject.toml", "requirements.txt", "setup.py"],
        locations: &["PYENV_ROOT", "PYENV_VERSION"],
        variables: &["PIP_*INDEX_URL", "UV_*INDEX_URL", "UV_INDEX", "UV_DEFAULT_INDEX"],
        activations: &[("VIRTUAL_ENV", "pyvenv.cfg")],
        installs: &[
            ".local/share/uv/python",
            ".local/lib/*/site-packages",
            ".pyenv/versions",
            ".pyenv/versions/*/lib/*/site-packages",
        ],
        settings: &[
            SettingsFile::new(".config/pip/pip.conf", Format::Ini).moved_by("PIP_CONFIG_FILE"),
            SettingsFile::new(".pip/pip.conf", Format::Ini),
            SettingsFile::new(".config/uv/uv.toml", Format::Toml).moved_by("UV_CONFIG_FILE"),
        ],
    },
    Toolchain {
        name: "CONDA",
        projects: &["environment.yml", "environment.yaml"],
        variables: &[
            "CONDA_CHANNELS",
            "CONDA_CHANNEL_ALIAS",
            "CONDA_DEFAULT_ENV",
            "MAMBA_ROOT_PREFIX",
        ],
        activations: &[("CONDA_PREFIX", "conda-meta")],
        installs: &[
            "{miniconda3,anaconda3,miniforge3,mambaforge,micromamba}/{conda-meta,envs}",
            "{miniconda3,anaconda3,miniforge3,mambaforge,micromamba}/envs/*/conda-meta",
            "{miniconda3,anaconda3,miniforge3,mambaforge,micromamba}/envs/*/lib/*/site-packages",
        ],
        settings: &[
            SettingsFile::new(".condarc", Format::Yaml).moved_by("CONDARC"),
            SettingsFile::new(".config/conda/.condarc", Format::Yaml),
            SettingsFile::new(".mambarc", Format::Yaml).moved_by("MAMBARC"),
        ],
        ..NONE
    },
    // Node.js, Bun and Deno, which share npm's registries and its settings.
    Toolchain {
        name: "NPM",
        projects: &["package.json", "deno.json"],
        locations: &["NVM_DIR", "NVM_BIN"],
        variables: &["NPM_CONFIG_*REGISTRY", "YARN_*REGISTRY*", "BUN_CONFIG_REGISTRY", "JSR_URL"],
        installs: &[
            ".local/share/fnm/node-versions",
            ".nvm/versions/node",
            ".nvm/versions/node/*/lib/node_modules",
            ".npm-global/lib/node_modules",
            "{.bun,.deno}/bin",
        ],
        settings: &[
            SettingsFile::new(".npmrc", Format::Lines)
                .moved_by("NPM_CONFIG_USERCONFIG")
                .in_projects(),
            SettingsFile::new(".yarnrc.yml", Format::Yaml),
            SettingsFile::new(".bunfig.toml", Format::Toml),
        ],
        ..NONE
    },
    Toolchain {
        name: "GO",
        projects: &["go.mod", "go.work"],
        locations: &["GOROOT", "GOPATH"],
        variables: &["GOPROXY", "GOPRIVATE", "GONOPROXY", "GO*SUMDB", "GOFLAGS", "GOTOOLCHAIN"],
        activations: &[("GOROOT", "pkg/tool")],
        installs: &["go/pkg/mod/cache/download/**"],
        settings: &[SettingsFile::new(".config/go/env", Format::Lines).moved_by("GOENV")],
    },
    // Maven and Gradle.
    Toolchain {
        name: "MAVEN",
        projects: &["pom.xml", "build.gradle", "build.gradle.kts"],
        locations: &["JAVA_HOME", "SDKMAN_DIR"],
        activations: &[("JAVA_HOME", "bin/java")],
        installs: &[
            ".sdkman/candidates/*",
            ".m2/repository/**",
            ".gradle/caches/modules-2/files-2.1/**",
        ],
        settings: &[
            SettingsFile::new(".m2/settings.xml", Format::Xml).keys(&["!*.properties.*", "*"]),
            SettingsFile::new(".gradle/gradle.properties", Format::Lines).keys(&["org.gradle.*"]),
        ],
        ..NONE
    },
    Toolchain {
        name: "GEMS",
        projects: &["Gemfile"],
        locations: &["RBENV_ROOT"],
        variables: &["RBENV_VERSION", "GEM_HOME", "GEM_PATH", "BUNDLE_PATH", "BUNDLE_MIRROR__*"],
        activations: &[("GEM_HOME", "specifications")],
        installs: &[
            ".rbenv/versions",
            ".rbenv/versions/*/lib/ruby/gems/*/gems",
            ".rvm/gems/*/gems",
        ],
        // Bundler stores a password under the name of its host, so only known keys are safe.
        settings: &[SettingsFile::new(".bundle/config", Format::Bundler)
            .moved_by("BUNDLE_USER_CONFIG")
            .keys(&[
                "BUNDLE_PATH",
                "BUNDLE_WITH",
                "BUNDLE_WITHOUT",
                "BUNDLE_JOBS",
                "BUNDLE_BUILD__*",
            ])
            .in_projects()],
    },
    Toolchain {
        name: "CMAKE",
        variables: &[
            "CMAKE_PREFIX_PATH",
            "CMAKE_GENERATOR",
            "CMAKE_BUILD_*",
            "CMAKE_TOOLCHAIN_FILE",
        ],
        ..NONE
    },
    // Version managers for any language.
    Toolchain { installs: &[".local/share/mise/installs", ".asdf/installs"], ..NONE },
];

/// Returns the names of the variables that locate a toolchain or an activated installation.
pub(crate) fn locations() -> Vec<&'static str> {
    let mut names = lasting_locations();
    for (name, _) in ALL.iter().flat_map(|toolchain| toolchain.activations) {
        if !names.contains(name) {
            names.push(name);
        }
    }
    names
}

/// Returns those of them that stay the same from one command to the next.
pub(crate) fn lasting_locations() -> Vec<&'static str> {
    ALL.iter().flat_map(|toolchain| toolchain.locations).copied().collect()
}

/// Returns the installations that the user's shell has activated, each with its variable.
pub(crate) fn activated() -> Vec<(&'static str, PathBuf)> {
    let mut installations = Vec::new();
    for (variable, proof) in ALL.iter().flat_map(|toolchain| toolchain.activations) {
        let Some(value) = env_vars::get(variable) else { continue };
        let root: PathBuf = Path::new(&value).components().collect();
        if root.is_absolute() && root.join(proof).exists() {
            installations.push((*variable, root));
        }
    }
    installations
}

/// Returns a file that may have credentials, and keeps an activated installation from being uploaded.
/// Conda stores an environment's own channels and variables in it.
pub(crate) fn file_with_credentials(root: &Path) -> Option<PathBuf> {
    [".condarc", "conda-meta/state"].into_iter().map(|name| root.join(name)).find(|path| {
        let text = small_file::read_config(path).ok();
        path.exists() && text.is_none_or(|text| clean::may_have_credentials(&text))
    })
}

/// Returns this process's variables with settings, each with its toolchain.
fn set_variables() -> Vec<(&'static Toolchain, String, String)> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) else { continue };
        let owner = ALL.iter().find(|toolchain| clean::is_selected(toolchain.variables, &name));
        variables.extend(owner.map(|toolchain| (toolchain, name, value)));
    }
    variables
}

/// Returns this process's variables with settings as `NAME=value`, without credentials.
pub(crate) fn clean_variables(cleaner: &mut clean::Cleaner) -> Vec<Vec<u8>> {
    let mut variables = Vec::new();
    for (_, name, value) in set_variables() {
        if !cleaner.provided.contains(&name)
            && let Some(value) = cleaner.entry(&["*"], &name, &value)
        {
            variables.push(format!("{name}={value}").into_bytes());
        }
    }
    variables
}
